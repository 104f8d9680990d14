"""Store the images of a request where workers find them, or replace those that the model cannot see with text notes.

A prompt holds only an image's digest and size (`segue.images.Image`), and workers read the file from the bucket. Before
the prompt is rendered, `RequestImages.resolve` sets each `ImagePart`'s `shown` to an `Image` or a note:

1. It leaves out the oldest images if there are too many.
2. It identifies each image: it decodes the base64 text, and finds the file's digest and size.
3. It asks the catalog to keep the files, and uploads any that the bucket lacks.

The catalog keeps a file only for a while, so step 3 is also needed for images that were uploaded earlier.

`ImageStore` caches the results of steps 2 and 3, so a repeated image costs only one hash of its text and two lookups.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial

from blake3 import blake3

from segue.continuation import tenancy
from segue.contracts.v1.images_pb2 import ImageFile, KeepImagesRequest
from segue.images import MAX_IMAGES, Image, find_image_spans
from segue.token_ids import TokenIds
from segue_ingress.errors import ApiError, unavailable
from segue_ingress.http.endpoint import Exchange
from segue_ingress.http.fields import ImagePart
from segue_ingress.http.omissions import image_note, leave_out
from segue_ingress.images.decoding import BadImageError, read_file
from segue_ingress.images.store import ImageScope, Kept, Lost, Rejected
from segue_ingress.inference.context import ApiContext
from segue_ingress.limits import offload
from segue_ingress.tenants import Tenant
from segue_ingress.tokenizing.tokenizer import ModelTokenizer

# Leaving out an old image changes an early part of the prompt, so nearly all of it must be prefilled again. Images are
# therefore left out in groups.
_LEAVE_OUT_AT_ONCE = MAX_IMAGES // 2
_TOO_OLD = f"a conversation shows at most its last {MAX_IMAGES} images"
_LOST = "it is no longer stored"
_RESOLVE_TIMEOUT_S = 120.0  # For all images of a request. A retry of the request skips the finished images.
_UPLOAD_TIMEOUT_S = 30.0
_RENEWAL_TIMEOUT_S = 5.0  # A request whose images are all known goes on without the catalog after this.


@dataclass
class RequestImages:
    """The images of one request.

    Attributes:
        parts: The images in the conversation's order. A part from a stored response already has an `Image`, and its
            `characters`, the length of its text in the request's body, is 0.
        stored_within_s: If the response will be stored, the longest time until then. The stored response refers to the
            images, so the catalog must keep them that long. It is 0 if the response will not be stored.
        quota_bytes: The tenant's quota for stored responses, which the catalog checks.
    """

    api: ApiContext
    tenant: Tenant
    parts: Sequence[ImagePart] = ()
    stored_within_s: int = 0
    quota_bytes: int = 0

    @cached_property
    def _scope(self) -> ImageScope:
        return ImageScope(tenancy.owner(self.tenant.salt), self.tenant.cache_salt)

    async def resolve(
        self, exchange: Exchange, model: str | None, *, counting: bool = False, reconfirm: bool = False
    ) -> None:
        """Set each part's `shown`, and upload the files that the bucket lacks.

        Args:
            exchange: The request.
            model: The name of its model.
            counting: Whether only tokens are counted, for which the catalog is not called.
            reconfirm: Whether to ask the catalog even about images that it has recently confirmed.

        Raises:
            ApiError: 400 if an image of the new message cannot be shown, 404 for an unknown model, 429 over the quota,
                503 during an outage.
            ClientDisconnectedError: If the client disconnects first.
        """
        if not self.parts:
            return
        find = self.api.find_model(model, exchange) if counting else self.api.wait_for_model(model, exchange)
        served = await exchange.run_while_connected(find)

        if served.tokenizer.image_rule is None or self.tenant.memory_only:
            reason = f"the model `{served.name}` takes only text ({served.tokenizer.text_only_reason})"
            if self.tenant.memory_only:
                reason = "this API key's tenant is memory-only, and images would have to be stored"
            for part in self.parts:
                leave_out(part, reason, text_only=True)
        else:
            left_out = self._leave_out_oldest()
            remaining = self.parts[left_out:]
            try:
                async with asyncio.timeout(_RESOLVE_TIMEOUT_S):
                    # An upload checks that the pixels decode. Counting uploads nothing, so it has to check that here.
                    await exchange.run_while_connected(self._identify(exchange, remaining, check_pixels=counting))
                    if not counting:
                        await exchange.run_while_connected(self._ensure_stored(reconfirm=reconfirm))
            except TimeoutError:
                raise unavailable(f"The images were not stored within {_RESOLVE_TIMEOUT_S:g} s: retry later.") from None
        exchange.report_ignored_fields(*(part.path for part in self.parts if isinstance(part.shown, str)))

        # The data is needed again only if the bucket loses a file, which is too rare to refuse other requests for.
        is_memory_scarce = self.api.memory.reserved > self.api.memory.capacity // 4
        if is_memory_scarce or not self._shown_by_digest():
            exchange.drop_images()

    async def renew(self) -> None:
        """Ask the catalog again to keep the images, before the response is stored. Errors are ignored."""
        with suppress(ApiError):
            await self._ensure_stored()

    async def recover(self, tokenizer: ModelTokenizer, prompt: TokenIds, digests: set[str]) -> TokenIds:
        """Upload the images that a worker has found lost. Those of stored responses lack data, and become notes.

        Returns:
            The prompt with these notes.

        Raises:
            ApiError: 503 if the request has dropped an image's data, or during an outage.
        """
        for digest in digests:
            self.api.image_store.remember(self._scope, digest, Lost())
        lost = {digest: part for digest, part in self._shown_by_digest().items() if digest in digests}
        # If the client sent the image but its data has been dropped since, a retry brings the data back.
        if any(_came_with_request(part) and not part.data for part in lost.values()):
            raise unavailable("An image was lost from the bucket: retry the request, which stores it again.")
        await self._upload_or_leave_out(lost)

        note = await tokenizer.encode(image_note(_LOST))
        # The images that could not be uploaded are no longer shown. Their tokens are replaced from last to first, so
        # that earlier positions stay valid. A note is cut to its image's length, because a longer prompt might not fit.
        gone = digests - self._shown_by_digest().keys()
        for start, end, image in reversed(find_image_spans(prompt)):
            if image.digest in gone:
                prompt = prompt[:start] + note[: end - start] + prompt[end:]
        return prompt

    def _leave_out_oldest(self) -> int:
        """Leave out the oldest images if there are too many, and return their number. Raises as `leave_out` does.

        With a limit of 100, a conversation of 101 to 150 images loses its first 50, and one of 151 its first 100.
        """
        excess = max(0, len(self.parts) - MAX_IMAGES)
        new = sum(part.is_new for part in self.parts)
        rounded_up = math.ceil(excess / _LEAVE_OUT_AT_ONCE) * _LEAVE_OUT_AT_ONCE
        old = len(self.parts) - new
        left_out = max(excess, min(rounded_up, old))  # Rounding up never takes images of the new message.

        too_many = f"its message has {new} images, and the limit is {MAX_IMAGES}"
        for part in self.parts[:left_out]:
            leave_out(part, too_many if part.is_new else _TOO_OLD, was_seen=not part.is_new)
        return left_out

    def _shown_by_digest(self) -> dict[str, ImagePart]:
        """Return a part for each image that the model sees, by digest. A part that came with its data is preferred."""
        # Parts from stored responses have 0 `characters` and sort first, so a part from this request overwrites them.
        parts = sorted(self.parts, key=lambda part: part.characters)
        return {part.shown.digest: part for part in parts if isinstance(part.shown, Image)}

    async def _identify(self, exchange: Exchange, parts: Sequence[ImagePart], *, check_pixels: bool) -> None:
        """Set each part's `shown` to its `Image`, or leave the part out if its file is known to be bad."""
        store = self.api.image_store
        hash_key = bytes.fromhex(self.tenant.salt)
        sent = [part for part in parts if not isinstance(part.shown, Image)]

        def hash_texts() -> list[bytes]:
            return [blake3(str(part.data).encode(), key=hash_key).digest() for part in sent]

        for part, key in zip(sent, await exchange.offload_if_large(hash_texts), strict=True):
            found = store.recall(self._scope, key)
            if not isinstance(found, Image | Rejected):
                found = await self._load_file(exchange, part, check_pixels=check_pixels)
                store.remember(self._scope, key, found)
            if isinstance(found, Rejected):
                leave_out(part, found.reason)
                continue

            # A file whose header was fine may have failed to decode during an earlier upload.
            state = store.recall(self._scope, found.digest)
            if isinstance(state, Rejected):
                leave_out(part, state.reason)
            else:
                part.shown = found

    async def _load_file(self, exchange: Exchange, part: ImagePart, *, check_pixels: bool) -> Image | Rejected:
        """Return the digest and size of the image in a part's text, or why it is bad.

        For a good image, the file replaces the longer text in `part.data`, and the saved memory is given back.
        """
        try:
            file = await _file_of(part)
            size = await self.api.image_decoder.measure(file, self.tenant.id, decode=check_pixels)
        except BadImageError as error:
            return Rejected(str(error))
        exchange.memory.shrink_to(exchange.memory.size - len(part.data) + len(file))
        part.data = file
        return Image(await offload(partial(tenancy.image_digest, self.tenant.salt, file)), *size)

    async def _ensure_stored(self, *, reconfirm: bool = False) -> None:
        """Have the catalog keep all shown images, and upload the files that it lacks.

        Without `reconfirm`, the catalog is not asked about an image that it has recently confirmed.
        """
        store = self.api.image_store
        parts = self._shown_by_digest()
        missing = set[str]()  # To be uploaded without asking the catalog.
        unconfirmed = set[str]()  # Sent with this request, and never confirmed by the catalog.
        to_renew = set[str]()  # Probably stored, but in need of a fresh confirmation.
        for digest, part in parts.items():
            state = store.recall(self._scope, digest)
            if isinstance(state, Kept):
                if reconfirm or not state.covers(self.stored_within_s):
                    to_renew.add(digest)
            elif not part.data:
                to_renew.add(digest)
            elif isinstance(state, Lost):
                missing.add(digest)
            elif self.tenant.cache_salt:
                missing.add(digest)  # Skipping the upload would show that the file was sent with another cache salt.
            else:
                unconfirmed.add(digest)

        if unconfirmed or to_renew:
            request = self._keep_request([ImageFile(digest=digest) for digest in unconfirmed | to_renew])
            timeout_s = _UPLOAD_TIMEOUT_S if unconfirmed else _RENEWAL_TIMEOUT_S
            try:
                missing |= await store.keep(self._scope, request, timeout_s)
            except ApiError as error:
                if unconfirmed or error.status != 503:  # An outage is harmless if all files are probably stored.
                    raise
        await self._upload_or_leave_out({digest: part for digest, part in parts.items() if digest in missing})

    async def _upload_or_leave_out(self, missing: Mapping[str, ImagePart]) -> None:
        """Upload missing images in parallel, and leave out those without data. The first failure stops the others."""
        try:
            async with asyncio.TaskGroup() as uploads:
                for digest, part in missing.items():
                    if part.data:
                        uploads.create_task(self._upload(digest, part))
                    else:
                        self._leave_out_occurrences(digest, _LOST)
        except ExceptionGroup as failures:
            raise failures.exceptions[0] from None

    async def _upload(self, digest: str, part: ImagePart) -> None:
        store = self.api.image_store
        async with store.uploads.hold(self.tenant.id):
            try:
                file = await _file_of(part)
                await self.api.image_decoder.measure(file, self.tenant.id, decode=True)
            except BadImageError as error:
                store.remember(self._scope, digest, Rejected(str(error)))
                self._leave_out_occurrences(digest, str(error))
            else:
                request = self._keep_request([ImageFile(digest=digest, data=file)])
                await store.keep(self._scope, request, _UPLOAD_TIMEOUT_S)

    def _leave_out_occurrences(self, digest: str, reason: str) -> None:
        """Leave out every occurrence of an image. Only the last `MAX_IMAGES` parts can still be shown."""
        for part in self.parts[-MAX_IMAGES:]:
            if isinstance(part.shown, Image) and part.shown.digest == digest:
                leave_out(part, reason)

    def _keep_request(self, images: Sequence[ImageFile]) -> KeepImagesRequest:
        return KeepImagesRequest(
            owner=self._scope.owner, images=images, stored_within_s=self.stored_within_s, quota_bytes=self.quota_bytes
        )


async def take_images(
    api: ApiContext, exchange: Exchange, tenant: Tenant, model: str | None, *, counting: bool = False
) -> RequestImages:
    """Resolve the images of a request that has no stored history. Raises as `RequestImages.resolve` does."""
    images = RequestImages(api, tenant, exchange.images)
    await images.resolve(exchange, model, counting=counting)
    return images


def _came_with_request(part: ImagePart) -> bool:
    """Return whether the image is in this request's body, and not in a stored response."""
    return part.characters > 0


async def _file_of(part: ImagePart) -> bytes:
    """Return the bytes of a part's file, or raise `BadImageError` if its text does not encode any."""
    return part.data if isinstance(part.data, bytes) else await offload(partial(read_file, part.data))
