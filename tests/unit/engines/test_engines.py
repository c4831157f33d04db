import threading

from kvtierd.engines.scraper import EngineScraper, ScrapeTarget
from kvtierd.plan.engine import EngineObservation, only_samples
from tests.support.waiting import until


class Driver:
    def __init__(self, answer):
        self.answer = answer

    def observe(self, text):
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer


def target(name, answer):
    return ScrapeTarget(name, (f"http://{name}/metrics",), Driver(answer))


async def test_a_broken_driver_or_engine_costs_only_itself():
    async def fetch(url):
        if "gone" in url:
            raise ConnectionRefusedError("nobody there")
        return "text"

    observer = EngineScraper(fetch)
    good = EngineObservation(l1_query_tokens=5)
    await observer.scrape(
        {
            "good": target("good", good),
            "raises": target("raises", ZeroDivisionError("x")),
            "lies": target("lies", {"l1": 5}),
            "gone": target("gone", good),
        }
    )
    assert set(observer.samples) == {"good"}
    assert observer.samples["good"].observation == good
    assert "ZeroDivisionError" in observer.problems["raises"]
    assert "dict" in observer.problems["lies"]
    assert "nobody there" in observer.problems["gone"]


def _reading(unit):
    return sum(thread.name == f"observe() for {unit}" for thread in threading.enumerate())


async def test_a_driver_that_hangs_costs_one_thread_and_only_its_engine(monkeypatch):
    release = threading.Event()

    class Hangs:
        def observe(self, text):
            release.wait(20)

    async def fetch(url):
        return "text"

    observer = EngineScraper(fetch)
    targets = {
        "hangs": ScrapeTarget("hangs", ("http://x",), Hangs()),
        "good": target("good", EngineObservation(running=1)),
    }
    with monkeypatch.context() as patch:
        patch.setattr("kvtierd.engines.scraper.DRIVER_SECONDS", 0.05)
        await observer.scrape({"hangs": targets["hangs"]})
    for _ in range(5):
        await observer.scrape(targets)
    assert _reading("hangs") == 1
    assert "hangs" in observer.problems["hangs"]
    assert "good" in observer.samples
    release.set()
    await until(lambda: _reading("hangs") == 0)
    targets["hangs"] = target("hangs", EngineObservation(running=2))
    await observer.scrape(targets)
    assert observer.samples["hangs"].observation.running == 2


async def test_an_old_sample_is_kept_while_an_engine_does_not_answer_and_forgotten_when_it_is_gone():
    answers = {"up": True}

    async def fetch(url):
        if not answers["up"]:
            raise TimeoutError
        return "text"

    observer = EngineScraper(fetch)
    targets = {"e": target("e", EngineObservation(running=1))}
    await observer.scrape(targets)
    answers["up"] = False
    await observer.scrape(targets)
    assert "e" in observer.samples
    assert "e" in observer.problems
    await observer.scrape({})
    assert observer.samples == observer.problems == {}


def test_only_samples_keeps_exactly_the_named_ones():
    text = (
        '# HELP a_total x\n# TYPE a_total counter\na_total{x="1 2"} 3\na_total 4\n'
        'a_total_created 5\nb 6\n\nc{le="+Inf"} 7\n'
    )
    assert only_samples(text, {"a_total", "c"}) == 'a_total{x="1 2"} 3\na_total 4\nc{le="+Inf"} 7\n'
    assert only_samples("<html>no</html>", {"a"}) == ""


async def test_the_servers_of_an_engines_ranks_are_read_together_or_not_at_all():
    texts = {"rank-0": "1", "rank-1": "2"}

    async def fetch(url):
        if url not in texts:
            raise ConnectionRefusedError("nobody there")
        return texts[url]

    class Summing:
        def observe(self, text):
            return EngineObservation(running=sum(map(int, text.split())))

    scraper = EngineScraper(fetch)
    await scraper.scrape({"e": ScrapeTarget("e", tuple(texts), Summing())})
    assert (await scraper.observe_now("e")).running == 3
    del texts["rank-1"]
    assert await scraper.observe_now("e") is None  # a drain must not take the other rank for all
