"""Python's etcd3gw, which speaks JSON. run.sh runs this."""

import os
import subprocess

import etcd3gw

client = etcd3gw.client(host="127.0.0.1", port=int(os.environ["PORT"]), api_path="/v3/")
lease = client.lease(30)
client.put("etcd3gw", "apple", lease=lease)
events, cancel = client.watch("etcd3gw", start_revision=1)
assert next(events)["kv"]["value"] == b"apple"
lock = client.lock("etcd3gw door", 30)
assert lock.acquire()

subprocess.run("kill-leader", check=True)

assert client.get("etcd3gw") == [b"apple"]
assert not client.lock("etcd3gw door", 30).acquire()
assert lock.release()
assert lease.refresh() == 30
lease.revoke()
assert next(events)["type"] == "DELETE"
cancel()
