"""Python's aetcd. run.sh runs this."""

import asyncio
import os
import subprocess

import aetcd


async def main():
    async with aetcd.Client(host="127.0.0.1", port=os.environ["PORT"]) as client:
        watch = await client.watch(b"aetcd")
        events = aiter(watch)
        lease = await client.lease(30)
        await client.put(b"aetcd", b"apple", lease=lease)
        assert (await anext(events)).kv.value == b"apple"
        async with client.lock(b"aetcd door", ttl=30) as lock:
            subprocess.run("kill-leader", check=True)
            assert await lock.is_acquired()
        assert (await client.get(b"aetcd")).value == b"apple"
        await lease.refresh()
        await lease.revoke()
        assert (await anext(events)).kind == aetcd.EventKind.DELETE
        await watch.cancel()


asyncio.run(main())
