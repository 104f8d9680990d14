"""Records the chunks that each admitted request uses, for the catalog, the local tiers and the checkpoint queue.

A use postpones the expiry of a request's chunks. If the request is new, it also shows that these chunks are worth
saving, so those that are not durable get priority, and dropped ones are enqueued again.

A model with sparse layer groups stores its windows only at some chunks. The most valuable is a prompt's end, which here
means its last reusable full chunk: if a client sends an answer back rewritten, its next turn matches only up to there.
So the catalog and a drain prefer the windows at the ends of prompts to those within answers.
"""

from __future__ import annotations

from collections.abc import Sequence

from cachetools import LRUCache

from segue.continuation.chain import Chain, root
from segue.continuation.layout import Layout
from segue.continuation.tenancy import owner
from segue.protocol.catalog_facts import Chunk
from segue.protocol.common import GenerationRequest
from segue_worker.kv_transfer.catalog.usage import UsageReporter
from segue_worker.kv_transfer.checkpoint.retries import CheckpointRetrier, PromptChunks
from segue_worker.kv_transfer.tiers.tier_set import TierSet

_MAX_REMEMBERED_HASHES = 32_768


class PromptTracker:
    """Passes on the use of each admitted request's chunks. Call it only on the event loop.

    Attributes:
        prompt_ends: The chunk hashes at the ends of recent prompts, as a bounded set. Empty without sparse groups.
    """

    def __init__(self, layout: Layout, tiers: TierSet, usage: UsageReporter, retrier: CheckpointRetrier) -> None:
        self._layout = layout
        self._tiers = tiers
        self._usage = usage
        self._retrier = retrier
        self.prompt_ends: LRUCache[str, None] = LRUCache(_MAX_REMEMBERED_HASHES)

    def note_published(self, record: Chunk) -> None:
        """Report a prompt's end again once it is published, since the catalog may have lacked it at the admission."""
        if record.hash in self.prompt_ends:
            # Report a prefix of only this chunk, all of which belongs to the prompt.
            self._usage.record(record.owner, [record.hash], prompt_chunks=1)

    def note_prompt(self, fingerprint: str, request: GenerationRequest, chunk_hashes: Sequence[str]) -> PromptChunks:
        """Record the use of a request's chunks, and return them. `chunk_hashes` are those of its full chunks."""
        prompt = self._prompt_chunks(fingerprint, request, chunk_hashes)

        # The prompt ends at `output_start`. Its last token is always prefilled, so a prompt of 512 tokens can reuse
        # only one chunk of 256, and one of 513 tokens can reuse two.
        chunks_before_output = 0  # Without sparse groups, the prompt's end does not matter and is not reported.
        if self._layout.sparse_groups:
            chunks_before_output = max(0, request.output_start - 1) // prompt.chunk_tokens
        if chunks_before_output:
            self.prompt_ends[prompt.hashes[chunks_before_output - 1]] = None

        # A use postpones the chunks' expiry, in S3 and in the local tiers.
        if not request.memory_only:
            self._usage.record(prompt.owner, prompt.hashes, prompt_chunks=chunks_before_output)
        for tier in self._tiers.local.tiers:
            tier.touch(prompt.hashes)

        # A request that continues an earlier attempt's answer does not count as a reuse. Otherwise every long answer
        # would compete with reused prefixes in a drain.
        is_reuse = not (request.resumed or request.interrupted)
        self._retrier.note_use(prompt, is_reuse=is_reuse)
        if is_reuse:
            self._retrier.retry_reused(prompt)
        return prompt

    def _prompt_chunks(self, fingerprint: str, request: GenerationRequest, chunk_hashes: Sequence[str]) -> PromptChunks:
        """Complete the hashes of a request's full chunks with those of the chain's root and tail."""
        chunking = self._layout.chunking
        root_hash = root(fingerprint, request.prefix_salt, chunking)
        hashes = list(chunk_hashes)

        tail_parent = hashes[-1] if hashes else root_hash
        tail_start = len(hashes) * chunking.chunk_tokens
        tail = Chain(tail_parent, tail_start, chunking=chunking).extend(request.tokens[tail_start:]).tail
        if tail:
            hashes.append(tail.hash)

        return PromptChunks(
            fingerprint=fingerprint,
            owner=owner(request.tenant_salt),
            tokens=request.tokens,
            chunk_tokens=chunking.chunk_tokens,
            root=root_hash,
            hashes=hashes,
            tail_end=tail.end if tail else None,
            memory_only=request.memory_only,
        )
