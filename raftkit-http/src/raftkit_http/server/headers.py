"""Reads the headers of a request in a way that aiohttp 3 and 4 both offer."""

from aiohttp import web


def is_repeated(request: web.Request, name: str) -> bool:
    """Whether the request has several headers ``name``. In aiohttp 4, ``getall`` also splits one header at commas."""
    wanted = name.lower().encode()
    return [each.lower() for each, _ in request.raw_headers].count(wanted) > 1
