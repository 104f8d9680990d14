"""The worker's metrics follow its requests and its KV cache pages."""

from dataclasses import replace
from unittest.mock import patch

from segue.protocol.worker_messages import Pages
from segue.service.metrics import Metrics
from segue_worker.endpoint.observer import ResidencyCursor
from segue_worker.metrics import export_metrics
from tests.services.worker.harness import generate_request, running
from tests.support.polling import until

PAGES = 64


async def test_requests_and_pages_are_reported_during_and_after_a_prefill() -> None:
    async with running(paused=True, lanes=1, num_pages=PAGES) as worker:
        metrics = Metrics("worker")
        export_metrics(metrics, worker)

        def read(name: str, **labels: str) -> float:
            samples = [sample for family in metrics.registry.collect() for sample in family.samples]
            matching = [sample for sample in samples if labels.items() <= sample.labels.items()]
            return sum(sample.value for sample in matching if sample.name == f"segue_worker_{name}")

        streams = [worker.stub.Generate(generate_request([token] * 100)) for token in (1, 2)]
        await until(lambda: read("num_requests_running") == read("num_requests_waiting") == 1)
        model = {"model_name": worker.engine.describe().served_model_name}
        assert metrics.registry.get_sample_value("segue_worker_queue_seconds", model) is not None
        groups = worker.engine.stats().pages
        assert all(read("pages", group=group) == PAGES for group in groups)
        assert (
            read("kv_cache_usage_perc")
            == max(read("pages", group=group, state="reserved") for group in groups) / PAGES
            > 0
        )

        worker.engine.resume()
        for stream in streams:
            async for _ in stream:
                pass
        await worker.wait_idle()
        assert read("num_requests_running") == read("kv_cache_usage_perc") == read("pages", state="in_use") == 0
        assert read("pages", state="evictable") > 0
        assert read("results_total", status="completed") == len(streams)
        assert read("prefilled_tokens_total") == 100 * len(streams)


async def test_a_remote_servers_usage_is_in_the_metric_and_in_each_report_of_the_load() -> None:
    server_pages = Pages(total=4, free=1, reserved=3)
    async with running() as worker:
        metrics = Metrics("worker")
        export_metrics(metrics, worker)
        stats = replace(worker.engine.stats(), server_pages=server_pages, server_offloads=True)
        with patch.object(worker.engine, "stats", return_value=stats):
            samples = [sample for family in metrics.registry.collect() for sample in family.samples]
            assert [sample.value for sample in samples if sample.name.endswith("kv_cache_usage_perc")] == [0.75]
            heartbeat, _ = worker.observer.heartbeat(1, ResidencyCursor())
            assert heartbeat.load.server_pages == server_pages and heartbeat.server_offloads
            reply, *_ = [response async for response in worker.stub.Generate(generate_request([1] * 10))]
            assert reply.accepted.load.server_pages.reserved == server_pages.reserved


async def test_only_the_eviction_reasons_that_the_engine_tells_apart_are_exported() -> None:
    """A `pressure` of 0 from vLLM, which gives no reasons, would claim that no unsaved page was evicted."""
    async with running() as worker:
        metrics = Metrics("worker")
        export_metrics(metrics, worker)

        def read() -> dict[str, float]:
            samples = [sample for family in metrics.registry.collect() for sample in family.samples]
            evictions = [sample for sample in samples if sample.name == "segue_worker_evicted_pages_total"]
            return {sample.labels["reason"]: sample.value for sample in evictions}

        assert read() == {"capacity": 0, "window": 0, "pressure": 0, "unused": 0, "purge": 0}
        vllm_stats = replace(worker.engine.stats(), evicted_pages={"unknown": 3})
        with patch.object(worker.engine, "stats", return_value=vllm_stats):
            assert read() == {"unknown": 3}
