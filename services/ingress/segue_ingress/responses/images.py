"""Resolve the images in a conversation's items, which are stored with references in place of the files.

Each image's reference, or the note that replaces it, is written into its item before the item is rendered and stored.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from segue_ingress.http.endpoint import Exchange
from segue_ingress.http.fields import ImagePart
from segue_ingress.inference.context import ApiContext
from segue_ingress.inference.events import Json
from segue_ingress.inference.image_intake import RequestImages
from segue_ingress.responses.items import image_entries, image_entry, image_of
from segue_ingress.responses.records import quota_bytes
from segue_ingress.tenants import Tenant


class ItemImages(RequestImages):
    """The stored and new images of some items. `resolve` and `renew` change the items in place.

    An entry is the JSON of one image within an item. A new image's entry holds the parsed `ImagePart` under the key
    `pending`. Once resolved, the entry is either a reference to the uploaded file or a text note. The items are stored
    in that form, so an image that has been found lost is a note in all later turns.

    `stored` says whether the response will be stored. If so, the catalog must keep the images at least until then.
    """

    def __init__(self, api: ApiContext, tenant: Tenant, items: Iterable[Json], *, stored: bool) -> None:
        self._entries = [entry for item in items for entry in image_entries(item)]
        parts = [_part_of(entry) for entry in self._entries]
        stored_within_s = math.ceil(api.settings.background_deadline_s) if stored else 0
        super().__init__(api, tenant, parts, stored_within_s, quota_bytes(api, tenant))

    async def resolve(
        self, exchange: Exchange, model: str | None, *, counting: bool = False, reconfirm: bool = False
    ) -> None:
        await super().resolve(exchange, model, counting=counting, reconfirm=reconfirm)
        self._write_entries()

    async def renew(self) -> None:
        await super().renew()
        self._write_entries()

    def _write_entries(self) -> None:
        for entry, part in zip(self._entries, self.parts, strict=True):
            entry.clear()
            entry |= image_entry(part.shown)


def _part_of(entry: Json) -> ImagePart:
    """Return the part that the parser made for a new image, or a part without data for a stored image."""
    pending: ImagePart | None = entry.get("pending")
    return pending or ImagePart(entry["type"], name=None, characters=0, shown=image_of(entry))
