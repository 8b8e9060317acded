"""The reference node with few files, and two routes of an author who does not think of clients that leave."""

import resource
import socket

from aiohttp import web

from etcdmeta.reference import main

FILES = 256


async def echo(request):
    return web.Response(body=await request.read())


async def endless(request):
    response = web.StreamResponse()
    await response.prepare(request)
    request.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    while True:
        await response.write(bytes(2**16))


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (FILES, FILES))
    main(routes=lambda _node: [web.post("/echo", echo), web.get("/endless", endless)])
