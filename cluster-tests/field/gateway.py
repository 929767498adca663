"""asyncio server for the field tests: python3 gateway.py SERVER LOOP PORT CERTIFICATE KEY URL...

SERVER is uvicorn (FastAPI with httpx), aiohttp or streams. LOOP is asyncio or uvloop. With empty CERTIFICATE
and KEY, it does not use TLS. For /work/N it pauses, then requests N below each URL concurrently."""

import asyncio
import random
import ssl
import sys

server, loop, port, certificate, key, *urls = sys.argv[1:]


async def work(get, number):
    await asyncio.sleep(random.random() * 0.03)
    await asyncio.gather(*(get(f"{url}/{number}") for url in urls))


async def with_uvicorn():
    import fastapi
    import httpx
    import uvicorn

    app, client = fastapi.FastAPI(), httpx.AsyncClient(verify=False, trust_env=False, timeout=60)

    @app.get("/work/{number}")
    async def handle(number: int):
        await work(client.get, number)

    tls = {"ssl_certfile": certificate, "ssl_keyfile": key} if key else {}
    await uvicorn.Server(uvicorn.Config(app, port=int(port), log_level="error", **tls)).serve()


async def with_aiohttp():
    from aiohttp import ClientSession, web

    client, context = ClientSession(), None
    if key:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificate, key)

    async def get(url):
        async with client.get(url, ssl=False) as response:
            await response.read()

    async def handle(request):
        await work(get, request.match_info["number"])
        return web.Response(text="ok")

    async def handle_stream(reader, writer):
        while line := await reader.readline():
            await reader.readuntil(b"\r\n\r\n")
            await work(get, int(line.split()[1].split(b"/")[-1]))
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

    if server == "streams":
        listener = await asyncio.start_server(handle_stream, "127.0.0.1", int(port), ssl=context)
        await listener.serve_forever()
    app = web.Application()
    app.router.add_get("/work/{number}", handle)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", int(port), ssl_context=context).start()
    await asyncio.Event().wait()


if loop == "uvloop":
    import uvloop

    asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())
asyncio.run(with_uvicorn() if server == "uvicorn" else with_aiohttp())
