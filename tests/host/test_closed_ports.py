"""The packet filter and the endpoint's check under the shipped service, with real containers and other firewalls."""

import json

from tests.host.engine_image import IMAGE, PYTHON
from tests.host.npu_host import DOCKERD, META, POOL, SETTINGS, engine

CONNECT = "import socket, sys; socket.create_connection(('127.0.0.1', int(sys.argv[1])), 5)"
# It ends when the endpoint closes the connection; an admitted one would wait for its handshake.
JOIN = "import socket; socket.create_connection(('127.0.0.1', 6000)).recv(1)"
POOL_PORTS = (5000, 5001, 6000, 6001, 8000)


def open_ports(host, user):
    as_user = ("runuser", "--user", user, "--", "/usr/bin/python3", "-c", CONNECT)
    return [port for port in POOL_PORTS if host.call(*as_user, str(port)).returncode == 0]


def tables(host):
    return host.run("nft", "list", "tables").splitlines()


def test_an_images_user_and_an_operator_are_admitted_and_a_colleague_is_not(host):
    image = "localhost/vllm-ascend:user"
    host.write("/root/user/Dockerfile", f"FROM {IMAGE}\nRUN useradd --uid 4321 inside\nUSER inside\n")
    host.run("docker", "build", "--tag", image, "/root/user")
    host.shell("install -d -m 777 /var/lib/kvtierd/engines/qwen3")
    own_home = 'docker_args = ["--workdir=/tmp"]\nenv = { HOME = "/tmp" }'
    host.start(POOL + META + engine(more=own_home).replace(IMAGE, image))
    units = host.until_ready()
    assert [unit["restarts"] for unit in units.values()] == [0, 0, 0]
    assert host.run("docker", "exec", "kvtier-engine-qwen3", "id", "-u") == "4321\n"
    host.until(lambda: host.call("kvtierctl", "status").returncode == 0)
    assert "shares no blocks" not in host.run("kvtierctl", "status")  # the sandbox lets the weights be hashed
    assert "no unit of this node" not in host.run("kvtierctl", "logs", "endpoint")

    host.shell("id colleague || useradd colleague")
    assert open_ports(host, "colleague") == []
    host.run("docker", "run", "--rm", "--net=host", IMAGE, PYTHON, "-c", JOIN, timeout=60)
    assert "is no unit of this node" in host.run("kvtierctl", "logs", "endpoint")

    host.run("usermod", "--append", "--groups", "kvtierd", "colleague")
    try:
        host.until(lambda: open_ports(host, "colleague") == list(POOL_PORTS))
    finally:
        host.run("userdel", "colleague")


def test_the_table_lives_beside_other_firewalls_and_goes_with_the_package(boot):
    host = boot()
    with_bridge = DOCKERD | {"bridge": "", "iptables": True, "ip-masq": True, "live-restore": False}
    host.write("/etc/docker/daemon.json", json.dumps(with_bridge))
    host.load_image("podman")
    host.shell("systemctl unmask firewalld; systemctl start firewalld; systemctl restart docker")
    serve = (IMAGE, PYTHON, "-m", "http.server", "80")
    host.run("docker", "run", "--detach", "--publish=127.0.0.1:18080:80", *serve)
    host.run("podman", "run", "--detach", "--network=podman", "--publish=127.0.0.1:18081:80", *serve)

    def serves_nobody():
        urls = ("http://127.0.0.1:18080/", "http://127.0.0.1:18081/")
        return (
            host.call("runuser", "--user", "nobody", "--", "curl", "--fail", "--fail-early", *urls).returncode
            == 0
        )

    host.until(serves_nobody)
    theirs = host.run("nft", "--stateless", "list", "ruleset")
    assert "firewalld" in theirs
    assert "DOCKER" in theirs

    host.start(SETTINGS)
    host.until_ready()
    assert open_ports(host, "nobody") == []
    assert open_ports(host, "root") == list(POOL_PORTS)
    assert serves_nobody()
    ours = host.run("nft", "--stateless", "list", "table", "inet", "kvtierd")
    assert host.run("nft", "--stateless", "list", "ruleset").replace(ours, "") == theirs

    # A member whom the host's directory does not list.
    unlisted = (
        "setpriv",
        "--reuid=4711",
        "--regid=4711",
        "--groups=kvtierd",
        "env",
        "--chdir=/",
        "HOME=/tmp",
    )
    assert "from L3" in host.run(*unlisted, "kvtierctl", "verify", "qwen3", "--yes")
    host.run(*unlisted, "/usr/bin/python3", "-c", CONNECT, "8000")
    assert open_ports(host, "nobody") == []

    host.shell("firewall-cmd --reload; systemctl restart docker")
    host.until_ready()
    host.until(
        lambda: "drop\n" not in host.run("nft", "list", "table", "inet", "kvtierd").partition("skuid")[2]
    )
    assert open_ports(host, "nobody") == []
    host.run("nft", "flush", "ruleset")
    host.until(lambda: "filter.restored" in host.run("kvtierctl", "events", "--json"))
    assert open_ports(host, "nobody") == []

    host.run("systemctl", "stop", "kvtierd")
    assert tables(host) == ["table inet kvtierd"]
    host.shell("dpkg --remove $(dpkg-query --show --showformat '${Package} ' 'kvtierd*')")
    assert "table inet kvtierd" not in tables(host)
