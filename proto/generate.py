"""Regenerates the gRPC code from proto/. ``--check`` only compares (used by the tests).

protoc names modules by the proto path (``kvtierd.v1``); the code lives in the packages that use it, so the import in the
gRPC files is rewritten. For the control service it also generates the typed methods of ``ControlClient``.
"""

import re
import sys
import tempfile
from importlib import resources
from pathlib import Path

from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet
from grpc_tools import protoc

ROOT = Path(__file__).resolve().parent.parent
# Source -> the package its code goes to.
TARGETS = {
    "kvtierd/v1/control.proto": "kvtierd.control.v1",
    "kvtierd/v1/peers.proto": "kvtierd.cluster.v1",
    "etcd/rpc.proto": "kvtierd.cluster.etcd.v3",
}
CLIENT_HEAD = '''"""Generated from control.proto; regenerate with `make proto`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from kvtierd.control.v1 import control_pb2 as pb


class ClientMethods:
    """One method per RPC; its parameters are the fields of the request."""

    def _call(self, rpc: str, request: Any) -> Any:
        raise NotImplementedError

    def _stream(self, rpc: str, request: Any) -> Iterator[Any]:
        raise NotImplementedError
'''


def python_type(field: FieldDescriptorProto) -> str:
    named = field.type_name.replace(".kvtierd.v1.", "pb.")
    scalar = {
        field.TYPE_STRING: "str",
        field.TYPE_BYTES: "bytes",
        field.TYPE_BOOL: "bool",
        field.TYPE_DOUBLE: "float",
        field.TYPE_FLOAT: "float",
        field.TYPE_ENUM: f"{named} | str",
        field.TYPE_MESSAGE: named,
    }.get(field.type, "int")
    return f"list[{scalar}]" if field.label == field.LABEL_REPEATED else scalar


def client_methods(file: FileDescriptorProto) -> str:
    """The source of ``ClientMethods``: ``rpc SwitchL3`` becomes ``switch_l3(unit, on, wait_seconds)``."""
    fields = {message.name: message.field for message in file.message_type}
    text = CLIENT_HEAD
    for rpc in file.service[0].method:
        name = re.sub(r"\B([A-Z])", r"_\1", rpc.name).lower()
        request, reply = rpc.input_type.split(".")[-1], rpc.output_type.split(".")[-1]
        send, result = (
            ("_stream", f"Iterator[pb.{reply}]") if rpc.server_streaming else ("_call", f"pb.{reply}")
        )
        parameters = "".join(f", {f.name}: {python_type(f)} | None = None" for f in fields[request])
        arguments = ", ".join(f"{f.name}={f.name}" for f in fields[request])
        text += f"\n    def {name}(self{parameters}) -> {result}:\n"
        text += f'        return self.{send}("{rpc.name}", pb.{request}({arguments}))\n'
    return text


def generate(source: str, package: str, into: Path) -> dict[Path, str]:
    """The modules generated from one proto file: their content by path, relative to the project."""
    include = resources.files("grpc_tools") / "_proto"
    code = protoc.main(
        [
            "protoc",
            f"-I{ROOT / 'proto'}",
            f"-I{include}",
            f"--python_out={into}",
            f"--grpc_python_out={into}",
            f"--pyi_out={into}",
            f"--descriptor_set_out={into / 'descriptors'}",
            str(ROOT / "proto" / source),
        ]
    )
    if code != 0:
        raise SystemExit(code)
    directory = Path(source).parent
    target = Path(package.replace(".", "/"))
    files = {target / "__init__.py": f'"""Generated from proto/{directory}; renew with `make proto`."""\n'}
    named = f"from {str(directory).replace('/', '.')} import"
    for path in sorted((into / directory).iterdir()):
        files[target / path.name] = path.read_text().replace(named, f"from {package} import")
    if package == "kvtierd.control.v1":
        (file,) = FileDescriptorSet.FromString((into / "descriptors").read_bytes()).file
        files[target / "client_methods.py"] = client_methods(file)
    return files


def main() -> None:
    files: dict[Path, str] = {}
    for source, package in TARGETS.items():
        with tempfile.TemporaryDirectory() as scratch:
            files |= generate(source, package, Path(scratch))
    if "--check" in sys.argv:
        stale = [
            str(name)
            for name, text in files.items()
            if not (ROOT / name).exists() or (ROOT / name).read_text() != text
        ]
        if stale:
            raise SystemExit(f"stale generated files: {', '.join(stale)}; run make proto")
        return
    for name, text in files.items():
        (ROOT / name).parent.mkdir(parents=True, exist_ok=True)
        (ROOT / name).write_text(text)


if __name__ == "__main__":
    main()
