"""Short forms of the calls for background responses, on a `MemoryCatalog`."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from segue.contracts.v1 import background_pb2 as pb
from segue.contracts.v1 import responses_pb2
from segue_catalog.api.servicer import CatalogServicer
from tests.services.catalog.support.memory_catalog import TENANTS, MemoryCatalog
from tests.services.catalog.support.memory_stores import Hook, no_hook

OWNER = TENANTS[0].owner
SPILL_MS = 20_000
"""After this long, a sync moves tokens from the leaseholder's journal to spills, which are objects of each response."""
QUEUED = b"queued"
FINISHED = b"a finished response"


def response_id(number: int) -> str:
    return f"resp_{number:032x}"


def token_mark(number: int) -> bytes:
    """Return the bytes that each token of a response begins with, and that nothing else contains."""
    return bytes([0xF7, 0xFB, number])


def tokens(number: int, end: int, start: int = 0) -> bytes:
    """Return the positions [start, end) of a response's output, as four bytes per token."""
    return b"".join(token_mark(number) + bytes([position % 256]) for position in range(start, end))


def output(number: int, end: int, start: int = 0, *, ended: bool = False) -> pb.Output:
    """Return the positions [start, end) of a response's output."""
    ending = pb.Ending(ended_ms=1) if ended else None
    return pb.Output(id=response_id(number), start=start, tokens=tokens(number, end, start), ending=ending)


def stored(number: int, body: bytes = QUEUED, owner: str = OWNER) -> responses_pb2.PutResponseRequest:
    job = b"job" + (tokens(number, end=4) if body == FINISHED else b"")
    return responses_pb2.PutResponseRequest(owner=owner, id=response_id(number), body=body, job=job)


def read_request(numbers: Iterable[int], start: int = 0, owner: str = OWNER) -> pb.ReadBackgroundRequest:
    positions = [pb.OutputPosition(owner=owner, id=response_id(number), start=start) for number in numbers]
    return pb.ReadBackgroundRequest(positions=positions)


@dataclass
class Calls:
    """Sends each call to a new catalog process, which has no journal in its cache. Responses are numbered."""

    catalog: MemoryCatalog
    hook: Hook = no_hook

    @property
    def process(self) -> CatalogServicer:
        return self.catalog.process(self.hook)

    def hooked(self, hook: Hook) -> Calls:
        return Calls(self.catalog, hook)

    async def new_leaseholder(self, *numbers: int) -> str:
        """Return a new leaseholder that has started these responses."""
        holder = (await self.process.background.renew_lease(pb.RenewBackgroundLeaseRequest())).holder
        for number in numbers:
            await self.start(holder, number)
        return holder

    async def start(self, holder: str, number: int, owner: str = OWNER, memory_bytes: int = 0) -> None:
        request = pb.StartBackgroundRequest(holder=holder, tenant="tenant", response=stored(number, owner=owner))
        request.memory_bytes = memory_bytes
        assert (await self.process.background.start(request)).stored

    async def release(self, holder: str) -> None:
        await self.process.background.release_lease(pb.ReleaseBackgroundLeaseRequest(holder=holder))

    async def sync(
        self, holder: str, *outputs: pb.Output, claims: int = 0, full_at_bytes: int = 1
    ) -> dict[int, pb.RunningResponse]:
        """Store outputs, claim up to `claims` abandoned responses, and return all that `holder` runs, by number."""
        request = pb.SyncBackgroundRequest(
            holder=holder, outputs=outputs, max_claims=claims, full_at_bytes=full_at_bytes
        )
        held = (await self.process.background.sync(request)).held
        return {int(response.id.removeprefix("resp_"), 16): response for response in held}

    async def spill(self, holder: str, *outputs: pb.Output) -> None:
        """Sync after so much time that the leaseholder's tokens move to spills."""
        self.catalog.now_ms += SPILL_MS
        await self.sync(holder, *outputs)

    async def finish(self, holder: str, number: int) -> None:
        request = pb.FinishBackgroundRequest(holder=holder, response=stored(number, FINISHED))
        await self.process.background.finish(request)

    async def cancel(self, number: int, owner: str = OWNER) -> None:
        await self.process.background.cancel(pb.CancelBackgroundRequest(owner=owner, id=response_id(number)))

    async def delete(self, number: int) -> None:
        await self.process.responses.delete(responses_pb2.DeleteResponseRequest(owner=OWNER, id=response_id(number)))

    async def read(self, *numbers: int, start: int = 0, owner: str = OWNER) -> pb.ReadBackgroundResponse:
        return await self.process.background.read(read_request(numbers, start, owner))

    async def tokens(self, number: int) -> bytes:
        (found,) = (await self.read(number)).outputs
        return found.tokens

    async def body(self, number: int) -> bytes:
        request = responses_pb2.GetResponseRequest(owner=OWNER, id=response_id(number))
        return (await self.process.responses.get(request)).body

    async def assert_bytes_are_counted(self) -> None:
        usage = await self.process.responses.usage(responses_pb2.GetResponseUsageRequest(owner=OWNER))
        keys = self.keys(f"responses/{OWNER}/") - self.spills()
        assert usage.used_bytes == sum(len(self.catalog.objects[key].body) for key in keys)

    def keys(self, prefix: str) -> set[str]:
        return {key for key in self.catalog.objects if key.startswith(prefix)}

    def spills(self) -> set[str]:
        return {key for key in self.keys("responses/") if "." in key}

    def traces_of(self, number: int) -> set[str]:
        """Return the keys of a response's own objects, and of all others with one of its tokens."""
        return {
            key
            for key, found in self.catalog.objects.items()
            if response_id(number) in key
            or tokens(number, end=1) in found.body
            or tokens(number, end=4, start=3) in found.body
        }


async def new_cluster() -> Calls:
    return Calls(MemoryCatalog())
