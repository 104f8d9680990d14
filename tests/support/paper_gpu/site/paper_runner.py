"""A model runner that computes nothing.

The model *counts down*: each token is one less than the token before it, until `STOP_TOKEN`. A prompt's last token
therefore sets the length of its answer, also for a request that is preempted or resumed.

If PAPER_GPU_DRIVER names a socket, the runner describes its cache there, and then reports each step and waits for the
driver to end it, in lines of JSON. `servers.Gpu` is the other end. Without a driver, steps take no time.
"""

from __future__ import annotations

import json
import os
import random
import socket
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import paper_copies
import paper_device
import torch
from paper_races import Access, RaceDetector
from vllm.v1.outputs import EMPTY_MODEL_RUNNER_OUTPUT, AsyncModelRunnerOutput, ModelRunnerOutput

STOP_TOKEN = 5
_MAX_STEP_TOKENS = 8  # Of one decode step, with its drafts.


@dataclass(slots=True)
class _Request:
    """A request since it was last scheduled anew. `hashes[n]` stands for its first n tokens, if tags are on."""

    input_tokens: int
    computed: int
    last_token: int
    tables: list[list[int]]
    hashes: list[int] = field(default_factory=lambda: [0])

    def extend_hashes(self, tokens: Iterable[int]) -> None:
        for token in tokens:
            self.hashes.append(hash((self.hashes[-1], token)))


class _Group:
    """One of vLLM's cache groups. A full block's *tag*, in its first eight bytes, hashes its layer and its prefix."""

    def __init__(self, group: Any, caches: Mapping[str, torch.Tensor], num_blocks: int) -> None:
        self.block_size: int = group.block_size
        self.is_state = group.manager_cls.__name__ == "MambaManager"
        self.window: int | None = getattr(group.manager_config.params, "sliding_window", None)
        self.block_bytes: int = group.page_size_bytes
        self._is_cacheable: bool = group.prefix_cacheable
        self._tags = {
            hash(name): _first_words(caches[name], num_blocks)
            for name in group.layer_names
            if name in caches and group.prefix_cacheable
        }

    def check(self, request: _Request, table: list[int]) -> Counter[str]:
        """Count the right and the wrong tags in the blocks that a request's cache hit relies on."""
        size = self.block_size
        return Counter(
            "right_blocks" if tags[table[index]] == request.hashes[(index + 1) * size] ^ layer else "wrong_blocks"
            for index in range(self._first_read(request), request.computed // size)
            for layer, tags in self._tags.items()
        )

    def write(self, request: _Request, table: list[int], end: int) -> None:
        """Tag the blocks that a step up to position `end` completes. Only the end of a step leaves a state."""
        for index in range(request.computed // self.block_size, end // self.block_size):
            block_end = (index + 1) * self.block_size
            if not self.is_state or end - block_end < _MAX_STEP_TOKENS:
                for layer, tags in self._tags.items():
                    tags[table[index]] = request.hashes[block_end] ^ layer

    def blocks_read(self, request: _Request, table: list[int]) -> list[int]:
        """Return the blocks that a request's next step may read."""
        return table[self._first_read(request) :]

    def blocks_written(self, request: _Request, table: list[int]) -> list[int]:
        """Return the blocks that a request's next step may write. Without a prefix cache, a group may reuse any."""
        return table[request.computed // self.block_size :] if self._is_cacheable else table

    def _first_read(self, request: _Request) -> int:
        window = 2 if self.is_state else self.window
        return max(0, request.computed - window + 1) // self.block_size if window else 0


def _first_words(cache: torch.Tensor, num_blocks: int) -> Any:
    """Return a view of the first eight bytes of each block in a layer's tensor, which may have smaller blocks."""
    stride = len(cache) // num_blocks * cache.stride(0)
    return cache.as_strided((num_blocks, 8 // cache.element_size()), (stride, 1)).view(torch.int64)[:, 0].numpy()


class _Driver:
    def __init__(self, path: str) -> None:
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(path)
        self._file = connection.makefile("rwb")

    def ask(self, message: Mapping[str, Any]) -> dict[str, Any]:
        self._file.write(json.dumps(message).encode() + b"\n")
        self._file.flush()
        return json.loads(self._file.readline())


class _RunningStep(AsyncModelRunnerOutput):
    def __init__(self, output: Any, report: Mapping[str, Any], driver: _Driver | None, access: Access | None) -> None:
        self._output = output
        self._report = report
        self._driver = driver
        self._access = access

    def get_kv_connector_output(self) -> None:
        pass

    def get_output(self) -> Any:
        if self._driver and self._driver.ask(self._report)["erase"]:
            paper_device.cache_memory.erase()
        if self._access:
            paper_copies.detector.end(self._access)
        return self._output


class PaperRunner:
    """Runs the steps of a `KVCacheConfig`, whose tensors are `caches`, by layer."""

    def __init__(self, config: Any, caches: Mapping[str, torch.Tensor]) -> None:
        owned = {name: caches[name] for tensor in config.kv_cache_tensors for name in tensor.layers}
        self._groups = [_Group(group, owned, config.num_blocks) for group in config.kv_cache_groups]
        self._requests: dict[str, _Request] = {}
        self._random = random.Random(0)
        self._driver = None
        self._has_tags = False
        path = os.environ.get("PAPER_GPU_DRIVER")
        if path:
            self._driver = _Driver(path)
            groups = [(group.block_bytes, group.block_size, group.window, group.is_state) for group in self._groups]
            sizes = {
                "weight_bytes": paper_device.allocated["weights"],
                "cache_bytes": paper_device.allocated["kv_cache"],
            }
            options = self._driver.ask({"pid": os.getpid(), "groups": groups, **sizes})
            self._has_tags = options["tags"]
            paper_copies.moves_bytes = options["moves_bytes"]
            paper_copies.detector = RaceDetector() if options["detects_races"] else None

    def execute_model(self, step: Any) -> Any:
        self._step = step
        self._counts = Counter[str]()
        for request_id in step.finished_req_ids:
            self._requests.pop(request_id, None)
        for new in step.scheduled_new_reqs:
            tokens = new.prefill_token_ids
            tables = [list(table) for table in new.block_ids]
            request = self._requests[new.req_id] = _Request(len(tokens), new.num_computed_tokens, tokens[-1], tables)
            if self._has_tags:
                request.extend_hashes(tokens)
        running = step.scheduled_cached_reqs
        for request_id, added in zip(running.req_ids, running.new_block_ids, strict=True):
            for table, blocks in zip(self._requests[request_id].tables, added or (), strict=False):
                table += blocks
        return None if step.total_num_scheduled_tokens else EMPTY_MODEL_RUNNER_OUTPUT

    def sample_tokens(self, _grammar: Any) -> _RunningStep:
        step = self._step
        sampled = []
        drafted = []
        access = None
        if paper_copies.detector:
            access = self._access_of(step)
            paper_copies.detector.begin(access)
            self._counts += paper_copies.detector.take_counts()
        new = {request.req_id for request in step.scheduled_new_reqs}
        # A request can start from blocks that an earlier one computes in the same step.
        for request_id, rows in step.num_scheduled_tokens.items():
            request = self._requests[request_id]
            if self._has_tags and request_id in new:
                for group, table in zip(self._groups, request.tables, strict=True):
                    self._counts += group.check(request, table)
            drafted.append(len(step.scheduled_spec_decode_tokens.get(request_id, ())))
            sampled.append(self._advance(request, rows - drafted[-1], drafted[-1]))
        output = ModelRunnerOutput(req_ids=list(step.num_scheduled_tokens), sampled_token_ids=sampled)
        if any(drafted):
            output.num_drafted_tokens_per_req = output.num_verified_tokens_per_req = drafted
        contexts = [self._requests[request_id].computed for request_id in step.num_scheduled_tokens]
        report = {"rows": step.total_num_scheduled_tokens, "contexts": contexts, **self._counts}
        return _RunningStep(output, report, self._driver, access)

    def _access_of(self, step: Any) -> Access:
        """Return the blocks that a step uses. Call this before its requests advance."""
        reads: list[int] = []
        writes = list(step.new_block_ids_to_zero or ())
        for request_id in step.num_scheduled_tokens:
            request = self._requests[request_id]
            for group, table in zip(self._groups, request.tables, strict=True):
                reads += group.blocks_read(request, table)
                writes += group.blocks_written(request, table)
        return Access("step", reads, writes)

    def _advance(self, request: _Request, rows: int, drafts: int) -> list[int]:
        """Compute a request's next rows, accept a random number of its drafts, and return its new tokens."""
        end = request.computed + rows
        tokens = []
        if request.computed < request.input_tokens:
            self._counts["prefilled_tokens"] += min(end, request.input_tokens) - request.computed
        if end >= request.input_tokens:
            accepted = drafts and self._random.randint(0, drafts)
            previous = request.last_token
            tokens = [max(STOP_TOKEN, previous - distance) for distance in range(1, accepted + 2)]
            end = end + accepted
            request.last_token = tokens[-1]
            self._counts["generated_tokens"] += max(0, previous - tokens[-1])
        if self._has_tags:
            request.extend_hashes(tokens)
            for group, table in zip(self._groups, request.tables, strict=True):
                group.write(request, table, end)
        request.computed = end
        return tokens
