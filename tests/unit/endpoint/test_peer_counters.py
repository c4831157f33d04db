from kvtierd.endpoint.clients import ClientCounters
from kvtierd.endpoint.peers.counters import MAX_LOGGED_REFUSALS, HopRefusals, PeerCounters, peer_status_row


def test_a_refusal_is_said_once_and_counted_always() -> None:
    refusals = HopRefusals()
    assert refusals.count("expired", "node-b", 0.0)
    assert not refusals.count("expired", "node-b", 10.0)
    assert refusals.count("wrong-ca", "node-b", 10.0)
    assert refusals.count("expired", "node-c", 10.0)
    assert refusals.count("expired", "node-b", 3700.0)
    assert refusals.as_dict() == {"expired": 4, "wrong-ca": 1}


def test_what_is_remembered_of_senders_is_bounded() -> None:
    refusals = HopRefusals()
    for number in range(10 * MAX_LOGGED_REFUSALS):
        refusals.count("not-tls", f"10.0.{number // 256}.{number % 256}", 0.0)
    assert len(refusals._logged_at) == MAX_LOGGED_REFUSALS
    assert refusals.as_dict() == {"not-tls": 10 * MAX_LOGGED_REFUSALS}


def test_bytes_of_links_that_ended_stay_counted() -> None:
    row = PeerCounters("node-b", "10.0.0.2:5443", links=2, links_total=2)
    row.record_closed_link(ClientCounters(bytes_from_client=5, bytes_to_client=7))
    shown = peer_status_row(row, [ClientCounters(bytes_from_client=1, bytes_to_client=2)])
    assert (shown["links"], shown["bytes_from"], shown["bytes_to"]) == (1, 6, 9)
