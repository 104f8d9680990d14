"""The router: a thin asyncio interpreter around `libs.controller`'s router machine; see README.md."""
