"""A rank compares what it reads. The real MemCache cannot be made to return wrong bytes at will."""

import ctypes

import pytest

from kvtierd.trial.run_ranks import BlockCopier, RankError


class Store(dict):
    def register_buffer(self, address, size):
        return 0

    def batch_put_from(self, keys, addresses, sizes, direction):
        self[keys[0]] = ctypes.string_at(addresses[0], sizes[0])
        return [0]

    def batch_get_into(self, keys, addresses, sizes, direction):
        ctypes.memmove(addresses[0], self[keys[0]], len(self[keys[0]]))
        return [0]


@pytest.mark.parametrize("delivered", ["nothing", "other"])
def test_a_successful_read_of_other_bytes_fails(delivered):
    store = Store(nothing=b"")
    copier = BlockCopier(store)
    copier.write("other")
    copier.write("own")
    copier.read_and_compare("own")

    store["own"] = store[delivered]
    with pytest.raises(RankError, match="other bytes"):
        copier.read_and_compare("own")
