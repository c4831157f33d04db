"""kvtierd's keys in etcd, and the transactions that change them. Pure.

Under ``<prefix>/<cluster>/``:

- ``leader``: the master's name. Its create revision is the epoch. Lives as long as the master's lease.
- ``boot``: the boot id of the master's host, with the same lease. A restarted kvtierd resumes its lease by this; two
  hosts that were given one name are told apart by it.
- ``last``: permanently, what is known of the last master's MetaService. ``released``: it was stopped before its term ended.
  ``held``: it may live for the kill margin after that. ``unsure``: there may be one of a term that etcd knows nothing of,
  and the holder has not waited for its end yet.
- ``next``: the target of a switchover, for a few seconds. While it is there nobody else becomes the master.
- ``epoch-base``: added to the create revision, permanently. Only there when etcd's revisions had fallen below epochs that
  the nodes had seen: it was emptied or restored from a backup, or the cluster had another mode before.

etcd's own Election API is not used: its candidates stand in a queue, so the next master could not be chosen, and one
that is no longer eligible would still be next.
"""

import dataclasses
import enum

from kvtierd.cluster.etcd.v3 import rpc_pb2 as pb
from kvtierd.errors import ClusterError


class LastTerm(enum.StrEnum):
    """The values of the key ``last``, which are explained above."""

    HELD = "held"
    RELEASED = "released"
    UNSURE = "unsure"


@dataclasses.dataclass(frozen=True, slots=True)
class LeaderKeyHolder:
    """The node that holds the etcd key ``leader``.

    ``create_revision`` stays the same for a whole term, while ``mod_revision`` changes with each new lease.
    ``lease`` is etcd's id of that lease, not a duration.
    """

    node: str
    boot: str
    create_revision: int
    mod_revision: int
    lease: int
    epoch: int


@dataclasses.dataclass(frozen=True, slots=True)
class EtcdSnapshot:
    """All etcd keys of the cluster at one revision.

    Attributes:
        revision: etcd's, of all its keys.
        raft_term: The member that answered had applied entries of this term.
        last: The text in etcd: a value of ``LastTerm`` if kvtierd wrote it, or "" when etcd knows of no term.
        successor: The target of a switchover; "" when there is none.
        base: See ``epoch-base``.
        last_mod, successor_mod, base_mod: Revisions of those keys, 0 when they are not there.
    """

    revision: int
    raft_term: int
    holder: LeaderKeyHolder | None
    last: str
    successor: str
    base: int
    last_mod: int
    successor_mod: int
    base_mod: int


class EtcdKeys:
    """The etcd keys of one cluster, and builders of the requests that read and change them."""

    def __init__(self, prefix: str, cluster: str) -> None:
        root = f"{prefix.rstrip('/')}/{cluster}/".encode()
        self.range_start = root
        # etcd's form of "all keys with this prefix": the range ends before the prefix with its last byte raised.
        self.range_end = root[:-1] + bytes([root[-1] + 1])
        self.leader = root + b"leader"
        self.boot = root + b"boot"
        self.last = root + b"last"
        self.next = root + b"next"
        self.base = root + b"epoch-base"

    def read_request(self) -> pb.RangeRequest:
        """Returns the request for a linearizable read of all the cluster's etcd keys."""
        return pb.RangeRequest(key=self.range_start, range_end=self.range_end)

    def watch_request(self) -> pb.WatchRequest:
        """Returns the request to watch all the cluster's etcd keys."""
        return pb.WatchRequest(
            create_request=pb.WatchCreateRequest(key=self.range_start, range_end=self.range_end)
        )

    def parse_snapshot(self, header: pb.ResponseHeader, found: pb.RangeResponse) -> EtcdSnapshot:
        """Parses the response to ``read_request``.

        Raises:
            ClusterError: ``cluster.etcd-damaged``: ``epoch-base`` is no number, so somebody else wrote there.
        """
        pairs = {pair.key: pair for pair in found.kvs}
        nothing = pb.KeyValue()
        last, successor, base = (pairs.get(key, nothing) for key in (self.last, self.next, self.base))
        try:
            base_epoch = int(base.value or b"0")
        except ValueError:
            raise ClusterError(
                f"{self.base.decode()} in etcd is not a number: {base.value[:40]!r}",
                hint="kvtierd writes its keys itself; delete this one",
                code="cluster.etcd-damaged",
            ) from None
        holder = None
        if (leader := pairs.get(self.leader)) is not None:
            holder = LeaderKeyHolder(
                node=_decode_utf8(leader.value),
                boot=_decode_utf8(pairs.get(self.boot, nothing).value),
                create_revision=leader.create_revision,
                mod_revision=leader.mod_revision,
                lease=leader.lease,
                epoch=base_epoch + leader.create_revision,
            )
        return EtcdSnapshot(
            revision=header.revision,
            raft_term=header.raft_term,
            holder=holder,
            last=_decode_utf8(last.value),
            successor=_decode_utf8(successor.value),
            base=base_epoch,
            last_mod=last.mod_revision,
            successor_mod=successor.mod_revision,
            base_mod=base.mod_revision,
        )

    def acquire_txn(
        self, seen: EtcdSnapshot, node: str, boot: str, lease: int, *, base: int, last: LastTerm
    ) -> pb.TxnRequest:
        """Returns a transaction that makes ``node`` the master if there is none and nothing changed since ``seen``.

        The transaction also stores ``last`` and ``base``, and deletes the target of a switchover.
        """
        changes = [
            _put_op(self.leader, node, lease),
            _put_op(self.boot, boot, lease),
            _put_op(self.last, last),
            _delete_op(self.next),
        ]
        if base != seen.base:
            changes.append(_put_op(self.base, str(base)))
        conditions = [
            # A create revision of 0 means that the key does not exist.
            pb.Compare(target=pb.Compare.CREATE, key=self.leader, create_revision=0),
            _unchanged_condition(self.last, seen.last_mod),
            _unchanged_condition(self.next, seen.successor_mod),
            _unchanged_condition(self.base, seen.base_mod),
        ]
        return self._make_txn(conditions, changes)

    def attach_lease_txn(self, holder: LeaderKeyHolder, lease: int) -> pb.TxnRequest:
        """Returns a transaction that attaches a new lease to the holder's etcd keys, keeping the create revision.

        It is conditional on the mod revision, so that a delayed earlier attempt cannot restore an older lease.
        """
        changes = [_put_op(self.leader, holder.node, lease), _put_op(self.boot, holder.boot, lease)]
        return self._make_txn([_unchanged_condition(self.leader, holder.mod_revision)], changes)

    def confirm_held_txn(self, holder: LeaderKeyHolder) -> pb.TxnRequest:
        """Returns a transaction that sets ``last`` to ``held``: the holder has waited out any unknown predecessor."""
        return self._make_txn(
            [_unchanged_condition(self.leader, holder.mod_revision)], [_put_op(self.last, LastTerm.HELD)]
        )

    def release_txn(self, holder: LeaderKeyHolder, to: str, lease: int, *, served: bool) -> pb.TxnRequest:
        """Returns a transaction that ends the holder's term and gives ``to`` a head start while ``lease`` lasts.

        The holder's MetaService must have been stopped. If ``served`` is false, the holder had not begun to serve, so
        the successor must wait for what the holder had to wait for.
        """
        changes = [_delete_op(self.leader), _delete_op(self.boot), _put_op(self.next, to, lease)]
        if served:
            changes.append(_put_op(self.last, LastTerm.RELEASED))
        return self._make_txn([_unchanged_condition(self.leader, holder.mod_revision)], changes)

    def depose_txn(self, holder: LeaderKeyHolder) -> pb.TxnRequest:
        """Returns a transaction that ends a term whose epoch no node may follow, and sets ``last`` to ``unsure``.

        The holder may not know yet, and serve for a while.
        """
        changes = [_delete_op(self.leader), _delete_op(self.boot), _put_op(self.last, LastTerm.UNSURE)]
        return self._make_txn([_unchanged_condition(self.leader, holder.mod_revision)], changes)

    def _make_txn(self, conditions: list[pb.Compare], changes: list[pb.RequestOp]) -> pb.TxnRequest:
        """Returns a transaction that applies the changes if all conditions hold, and otherwise reads the etcd keys."""
        otherwise = pb.RequestOp(request_range=self.read_request())
        return pb.TxnRequest(compare=conditions, success=changes, failure=[otherwise])


def _decode_utf8(value: bytes) -> str:
    return value.decode("utf-8", "replace")


def _unchanged_condition(key: bytes, mod_revision: int) -> pb.Compare:
    return pb.Compare(target=pb.Compare.MOD, key=key, mod_revision=mod_revision)


def _put_op(key: bytes, value: str, lease: int = 0) -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value.encode(), lease=lease))


def _delete_op(key: bytes) -> pb.RequestOp:
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key))
