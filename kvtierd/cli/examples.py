"""The examples of every verb, for --help, docs/kvtierctl.md and kvtierctl(1). A verb that runs does not import them."""

# Verb -> what the example does -> its command line. The ordinary case comes first.
EXAMPLES: dict[str, dict[str, str]] = {
    "status": {
        "Check this node": "kvtierctl status",
        "Watch all nodes of the cluster": "kvtierctl status --cluster --watch",
        "Check host-b from here": "kvtierctl status --node host-b",
    },
    "engines": {"Find a slow engine or a free card": "kvtierctl engines"},
    "why": {"Find out why the engine qwen3 does not start": "kvtierctl why qwen3"},
    "events": {
        "Show what has happened to the engine qwen3 in the last hour": "kvtierctl events --unit qwen3 --since 1h",
        "Follow the events of all nodes": "kvtierctl events --cluster --follow",
    },
    "logs": {
        "Follow the output of the engine qwen3": "kvtierctl logs qwen3 --follow",
        "Show the MetaService's last 200 lines on another node": "kvtierctl logs meta --last 200 --node host-b",
    },
    "start": {
        "Start the engine qwen3, and wait until it is ready": "kvtierctl start qwen3 --wait",
        "Start all units after maintenance": "kvtierctl start --all --wait",
    },
    "stop": {
        "Stop the engine qwen3": "kvtierctl stop qwen3",
        "Stop all units before maintenance": "kvtierctl stop --all",
    },
    "restart": {"Restart the engine qwen3, and wait until it is ready": "kvtierctl restart qwen3 --wait"},
    "drain": {
        "Give the requests of the engine qwen3 five minutes, then stop it": "kvtierctl drain qwen3 --wait 300",
    },
    "plan": {
        "Show what this host would run": "kvtierctl plan",
        "Plan on a laptop, for a host that has run inventory --json": (
            "kvtierctl plan --settings kvtierd.toml --inventory host-a.json"
        ),
    },
    "apply": {
        "Show what the edited settings would restart": "kvtierctl apply --dry-run",
        "Apply them, and take them back if they prove bad": "kvtierctl apply --wait --rollback",
        "Do that on all hosts, from the CA's directory": "kvtierctl apply --cluster --wait --rollback",
    },
    "rollback": {
        "Take back the last change": "kvtierctl rollback --wait",
        "List the settings that you can return to": "kvtierctl rollback --list",
        "Take the cluster's last revision back, from the CA's directory": "kvtierctl rollback --cluster --wait",
    },
    "history": {
        "See on any node who has changed what": "kvtierctl history",
        "The same from the CA's directory": "kvtierctl history --cluster",
    },
    "revisions fetch": {"Take a colleague's revision into the CA's copy": "kvtierctl revisions fetch"},
    "revisions allow": {"Let apply --cluster change this host": "kvtierctl revisions allow"},
    "revisions deny": {"Keep this host's settings as they are": "kvtierctl revisions deny"},
    "reload": {"Take the edited settings now, and restart the changed units later": "kvtierctl reload"},
    "conf check": {
        "Check the settings after an edit": "kvtierctl conf check /etc/kvtierd/kvtierd.toml",
        "Check a MemCache file that you have written": "kvtierctl conf check mmc-local.conf",
    },
    "import": {
        "Print settings for the engines that run on this host": "kvtierctl import",
        "Turn a start script into a drop-in": "kvtierctl import serve.sh --output /etc/kvtierd/conf.d/imported.toml",
    },
    "doctor": {
        "Check this host, and say how to fix each finding": "kvtierctl doctor --fix-hints",
        "Check an engine's command line too": "kvtierctl doctor -- vllm serve /data/weights/Qwen3-32B",
    },
    "trial": {"Try the pool before kvtierd's first start": "kvtierctl trial"},
    "inventory": {
        "Show what kvtierd finds on this host": "kvtierctl inventory",
        "Record it for plan --inventory": "kvtierctl inventory --json > host-a.json",
    },
    "support-bundle": {
        "Collect diagnostics for a bug report": "kvtierctl support-bundle --output host-a-support.tar.gz",
    },
    "version": {"See whether the daemon runs the installed version": "kvtierctl version"},
    "peers": {"See which node is the master, and whether all nodes answer": "kvtierctl peers"},
    "switchover": {"Make host-b the master": "kvtierctl switchover host-b"},
    "promote": {"Take over, once the old master is powered off": "kvtierctl promote --force"},
    "pause": {"Suspend automatic actions during maintenance": "kvtierctl pause --reason 'firmware update'"},
    "resume": {"Allow automatic actions again": "kvtierctl resume"},
    "maintenance begin": {
        "Raise no alarm for host-b": "kvtierctl maintenance begin host-b --reason 'new card'"
    },
    "maintenance end": {"Watch host-b again": "kvtierctl maintenance end host-b"},
    "voters accept": {
        "Accept the edited list of voters": "kvtierctl voters accept",
        "Accept a list from which host-c was deleted": "kvtierctl voters accept --removed host-c",
    },
    "voters recover": {
        "First print the epoch of each voter": "kvtierctl voters recover",
        "Then give all of them the highest plus 1000; here the highest was 7": "kvtierctl voters recover --epoch 1007",
    },
    "join": {"On the new host host-b, install its bundle and start kvtierd": "kvtierctl join host-b.bundle"},
    "certs init": {"Create the cluster's authority": "kvtierctl certs init ~/kvtierd-ca"},
    "certs issue": {
        "Issue a certificate for every peer": "kvtierctl certs issue --all --ca ~/kvtierd-ca --settings kvtierd.toml",
    },
    "certs bundle": {
        "Write a bundle for every peer": "kvtierctl certs bundle --ca ~/kvtierd-ca --settings kvtierd.toml",
    },
    "certs install": {"On host-b, renew its certificate": "kvtierctl certs install host-b.bundle"},
    "certs show": {"See when this node's certificates expire": "kvtierctl certs show"},
    "verify": {
        "Prove a hit from the pool; without the pool guard, this empties L1 and L2": "kvtierctl verify qwen3 --yes",
        "Only check that it answers": "kvtierctl verify qwen3 --answer-only",
    },
    "l3 detach": {
        "Let the engine chat, which has l3_switch = true, serve without the pool": "kvtierctl l3 detach chat"
    },
    "l3 attach": {"Let the engine chat use the pool again": "kvtierctl l3 attach chat"},
    "purge": {"Drop the cached blocks of all engines": "kvtierctl purge --yes"},
    "hugepages": {
        "Show the host's hugepages": "kvtierctl hugepages",
        "Give them back, after stop --all": "kvtierctl hugepages release",
    },
    "ssd list": {"See whether the pool may use the disks of the settings": "kvtierctl ssd list"},
    "ssd prepare": {
        "Show what a disk holds, and the command that erases it": "kvtierctl ssd prepare /dev/disk/by-id/nvme-EXAMPLE",
    },
    "ssd release": {
        "Give back a disk that the settings no longer name": "kvtierctl ssd release /dev/disk/by-id/nvme-EXAMPLE",
    },
    "policy show": {"See what the policy has adjusted": "kvtierctl policy show"},
    "policy reset": {"Return to the pool that the settings describe": "kvtierctl policy reset"},
    "policy record": {"Save the last hour": "kvtierctl policy record hour.jsonl"},
    "policy simulate": {
        "Try the [policy] of new.toml on that hour": "kvtierctl policy simulate hour.jsonl --settings new.toml",
    },
    "size": {
        "Size a pool that keeps 100 requests of an engine on four cards": (
            "kvtierctl size --log vllm.log --cards 4 --requests 100 --input-tokens 4000 --output-tokens 1000"
        ),
        "Show the hit rate against the pool's size, for your own requests": (
            "kvtierctl size --log vllm.log --cards 4 --trace qa.jsonl --tokenizer /data/weights/Qwen3-32B"
        ),
    },
    "dataset convert": {
        "Turn documents of at least 100 words into questions that each appear twice": (
            "kvtierctl dataset convert --input sample.jsonl --output qa.jsonl --output-format qa --min-length 100"
        ),
    },
    "dataset sample": {
        "Make documents that are short enough for the reference engine too": (
            "kvtierctl dataset sample --output sample.jsonl --min-length 100 --max-length 400"
        ),
    },
    "bench run": {
        "Measure the engine qwen3 with eight conversations at a time": (
            "kvtierctl bench run --engine qwen3 --dataset qa.jsonl --output runs/first --concurrency 8"
        ),
    },
    "bench aisbench-config": {
        "Prepare a run with AISBench": (
            "kvtierctl bench aisbench-config --engine qwen3 --model qwen3 --dataset qa.jsonl --output runs/aisbench"
            " --tokenizer /data/weights/Qwen3-32B"
        ),
    },
    "bench compare": {
        "Measure what the pool gains; this restarts the engine qwen3 and empties the pool": (
            "kvtierctl bench compare qwen3 --dataset qa.jsonl --output runs/modes --yes"
        ),
    },
    "bench report": {"Compare two runs": "kvtierctl bench report runs/first runs/second --output report"},
    "demo": {"See a hit from the pool, without an NPU": "kvtierctl demo"},
    "plugins": {"See which engines kvtierd can run": "kvtierctl plugins"},
    "plugin new": {"Write a plugin into the directory kvtierd-my-engine": "kvtierctl plugin new my-engine"},
}


def example_lines(verb: str) -> list[str]:
    """Returns the examples of a verb such as "conf check", each after a comment; for "conf", those of all its commands."""
    lines = []
    for name, examples in EXAMPLES.items():
        if verb in {name, name.split()[0]}:
            for purpose, command in examples.items():
                lines += [f"# {purpose}", command]
    return lines
