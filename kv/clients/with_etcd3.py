"""Python's etcd3. run.sh runs this."""

import os
import subprocess

import etcd3

client = etcd3.client(host="127.0.0.1", port=os.environ["PORT"])
events, cancel = client.watch("etcd3")
lease = client.lease(30)
client.put("etcd3", "apple", lease=lease)
assert next(events).value == b"apple"
lock = client.lock("etcd3 door", ttl=30)
assert lock.acquire(timeout=None)

subprocess.run("kill-leader", check=True)

assert client.get("etcd3")[0] == b"apple"
assert lock.is_acquired()
assert lock.release()
lease.refresh()
lease.revoke()
assert isinstance(next(events), etcd3.events.DeleteEvent)
cancel()
