"""A Starlette application. It cancels a streaming response through anyio if its client hangs up."""

import asyncio

from async_views import PREFIX, VIEWS, cache
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse, StreamingResponse
from starlette.routing import Route


async def view(request):
    return PlainTextResponse(str(await VIEWS[request.path_params["name"]]()))


async def hold(request):
    async def lines():
        locks.append(lock := cache.lock(f"{PREFIX}held", ttl=3600, wait=None))
        yield "begun\n"
        async with lock:
            await asyncio.Event().wait()

    return StreamingResponse(lines())


async def queued(request):
    """The number of requests that have got the lock or a place in its queue."""
    return PlainTextResponse(str(sum(lock.token > 0 for lock in locks)))


locks = []
application = Starlette(
    routes=[Route("/hold", hold), Route("/queued", queued), Route("/{name}", view)]
)
