#!/usr/bin/env python3
"""Sends the same random requests to three nodes of kv and to one real etcd 3.5, and compares the responses.

    BIN=target/release ETCD=path/to/etcd differential.py [SEED] [SECONDS]

Requests: puts, deletes, nested transactions, ranges with every option and old revisions, leases, compactions, and
watches from old revisions with prev_kv and filters. Large values make kv flush, collect garbage and compact its log.
Faults, injected only into kv: kill -9 of one node or of all (also during a write), SIGTERM, a follower that must load an export,
and a new cluster from `kv backup`, `kv recover` or `kv import`. After each fault all keys, an old revision, the leases
and the hashes of all nodes are compared. One watch per node runs throughout, resumes after a crash, and must see
each event exactly once. Exits with 0 if nothing differs, 1 if something does, and 2 if it could not run.

Left out on purpose: the order of ties in a sort, a limit with a sort target but no order (etcd cuts before it sorts),
which of two errors of a write is reported, and what docs/compatibility.md lists as different.
`testing/findings/etcd-sort-limit.sh` shows what etcd does with such a limit.
"""
import collections, itertools, sys, threading
sys.dont_write_bytecode = True
from cluster import *

SEED = int(sys.argv[1]) if len(sys.argv) > 1 else random.randrange(10**6)
SECONDS = int(sys.argv[2]) if len(sys.argv) > 2 else 120
E = 9  # The number of etcd's ports.
NODES = (1, 2, 3)
ALL = {"key": b64(b"\0"), "range_end": b64(b"\0")}
SMALL = {"key": b64(b"\0"), "range_end": b64("z")}
KEYS = [b"\0", b"a", b"a\0", b"a/", b"a0", b"b", b"y\xff\xff"] + [b"a/%d" % n for n in range(12)]
KEYS += [b"l" * 5000 + b"%d" % n for n in range(3)] + [b"m/%03d" % n for n in range(0, 600, 97)]
rng = random.Random(SEED)
counts = collections.Counter()
differences = []
up = set(NODES)
revision, compacted = 1, 0
# After a restore, kv's revisions jump: (etcd's revision then, what kv adds from there on).
jumps = []
history = []  # All events, as etcd has sent them.


def maybe(chance): return rng.random() < chance
def node(): return rng.choice(sorted(up))
def floor(): return jumps[-1][0] if jumps else 0
def mod(event): return int(event["kv"]["mod_revision"])


def differ(what, *details):
    differences.append(what)
    print(f"DIFFERENCE at revision {revision}, {what}")
    for detail in details:
        print("   ", json.dumps(detail)[:1500])


def walk(value, change):
    if isinstance(value, list):
        return [walk(item, change) for item in value]
    if not isinstance(value, dict):
        return value
    kept = {name: item for name, item in value.items() if name not in ("cluster_id", "member_id", "raft_term")}
    return {name: change(name, int(item)) if name.endswith("revision") else walk(item, change) for name, item in kept.items()}


def to_kv(request):
    def change(name, number):
        is_point = name in ("revision", "start_revision")
        return number + next((add for at, add in reversed(jumps) if number > at or (is_point and number == at)), 0)
    return walk(request, change)


def from_kv(response):
    return walk(response, lambda _, number: number - next((add for at, add in reversed(jumps) if number >= at + add), 0))


def from_etcd(response): return walk(response, lambda _, number: number)


def as_in_3_7(request, response):
    """Takes the leases out of what etcd 3.5 answers to `keys_only`."""
    if request.get("keys_only") and request.get("sort_target") != "VALUE":
        for kv in response.get("kvs", []):
            kv.pop("lease", None)
    for step, answer in zip(request.get("success" if response.get("succeeded") else "failure", []), response.get("responses", [])):
        as_in_3_7(*step.values(), *answer.values())


def both(path, request, at=None, tidy=lambda response: response):
    """Returns the response of etcd."""
    global revision
    counts[path] += 1
    at = at or node()
    ours = from_kv(call(at, path, to_kv(request), timeout=30))
    while "no leader" in ours.get("error", "") or "nothing was done" in ours.get("error", ""):
        require(serve(at), f"node {at} does not serve: {log(at)}")
        ours = from_kv(call(at, path, to_kv(request), timeout=30))
    require("timed out" not in ours.get("error", ""), "a request to kv has timed out, so its outcome is unknown")
    theirs = from_etcd(call(E, path, request, timeout=30))
    as_in_3_7(request, theirs)
    require("timed out" not in theirs.get("error", ""), "a request to etcd has timed out")
    revision = max(revision, theirs.get("header", {}).get("revision", 0))
    counts["refused by both"] += "error" in ours and "error" in theirs
    if tidy(ours) != tidy(theirs) and not (path in ("kv/txn", "kv/put") and "error" in ours and "error" in theirs):
        differ(f"{path} at node {at}", request, ours, theirs)
    return theirs


def some_revision():
    choices = [revision, revision - 1, revision + 1, compacted, compacted - 1, compacted + 1]
    return max(1, rng.choice(choices) if maybe(0.3) else rng.randint(max(compacted, 1), revision))


def span():
    key = rng.choice(KEYS)
    end = rng.choice([b"", b"", b"z", b"a0", key + b"\0", rng.choice(KEYS[1:])])
    return {"key": b64(key), "range_end": b64(end)}


def value(): return b64(rng.choice([b"", b"x", b"y", rng.randbytes(9), rng.randbytes(rng.randrange(9000))]))
def lease(): return rng.randint(1, 6)


def a_range():
    request = {**span(), "keys_only": maybe(0.2), "count_only": maybe(0.1)}
    if (request["keys_only"] or request["count_only"]) and maybe(0.4):
        request["range_end"] = b64(b"\0")
    if maybe(0.5):
        request["revision"] = some_revision()
    if maybe(0.4):
        request["limit"] = rng.choice([1, 2, 5, -1])
    if maybe(0.3):
        request["sort_order"] = rng.choice(["ASCEND", "DESCEND"])
    for name in ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"):
        if maybe(0.1):
            request[name] = some_revision()
    return request


def a_put():
    request = {"key": b64(rng.choice(KEYS)), "prev_kv": maybe(0.4)}
    request.update({"ignore_value": True} if maybe(0.1) else {"value": value()})
    request.update({"ignore_lease": True} if maybe(0.1) else {"lease": lease() if maybe(0.2) else 0})
    return request


def a_delete(): return {**(span() if maybe(0.3) else {"key": b64(rng.choice(KEYS))}), "prev_kv": maybe(0.5)}


def a_compare():
    target, field, operand = rng.choice([
        ("VERSION", "version", rng.randrange(3)), ("LEASE", "lease", rng.randrange(3)), ("VALUE", "value", value()),
        ("CREATE", "create_revision", rng.choice([0, some_revision()])), ("MOD", "mod_revision", some_revision())])
    return {**span(), "target": target, field: operand, "result": rng.choice(["EQUAL", "NOT_EQUAL", "LESS", "GREATER"])}


def a_txn(is_inner=False):
    def step():
        kinds = [("request_range", a_range), ("request_put", a_put), ("request_put", a_put), ("request_delete_range", a_delete)]
        name, make = rng.choice(kinds[:3] if is_inner else kinds)
        return {name: make()}

    def steps():
        chosen = [step() for _ in range(rng.randrange(4))]
        if not is_inner and maybe(0.25):
            # kv refuses an inner put of a key that is deleted, as docs/compatibility.md says.
            chosen = [it for it in chosen if "request_delete_range" not in it] + [{"request_txn": a_txn(True)}]
        return chosen
    return {"compare": [a_compare() for _ in range(rng.randrange(3))], "success": steps(), "failure": steps()}


def sorted_range():
    target, field = rng.choice([("VERSION", "version"), ("CREATE", "create_revision"), ("MOD", "mod_revision"), ("VALUE", "value")])
    request = {**a_range(), "sort_target": target, "sort_order": rng.choice(["ASCEND", "DESCEND"]), "keys_only": False}

    def tidy(response):
        kvs = response.get("kvs", [])
        members = None if response.get("more") else sorted(json.dumps(kv, sort_keys=True) for kv in kvs)
        return {**response, "kvs": [kv.get(field) for kv in kvs], "members": members}
    both("kv/range", request, tidy=tidy)


def lease_request():
    path = rng.choice(["grant", "grant", "grant", "revoke", "timetolive", "leases"])
    both(f"lease/{path}", {"ID": lease(), "TTL": 3000, "keys": True}, tidy=tidy_lease)


def tidy_lease(response):
    lists = {name: sorted(response.get(name, []), key=str) for name in ("keys", "leases")}
    return {**response, **lists, "TTL": int(response.get("TTL", 0)) > 0}


def compaction(at=None):
    global compacted
    at = at or some_revision()
    if "error" not in both("kv/compaction", {"revision": at, "physical": True}):
        compacted = at


def many_keys():
    first = rng.randrange(500)
    both("kv/txn", {"success": [{"request_put": {"key": b64(b"m/%03d" % n), "value": b64(b"%d" % revision)}} for n in range(first, first + 100)]})


def a_large_put(): return {"key": b64(f"z{rng.randrange(3)}"), "value": b64(rng.randbytes(300) * rng.randrange(1500, 4500))}
def large_put(): both("kv/put", a_large_put())


def paged_list():
    request = {**SMALL, "revision": some_revision(), "limit": rng.choice([40, 150])}
    while (page := both("kv/range", request)).get("more"):
        request["key"] = b64(base64.b64decode(page["kvs"][-1]["key"]) + b"\0")
        both("kv/put", a_put())


def stream(at, *requests, timeout=20):
    """The responses of a watch stream."""
    connection = http.client.HTTPConnection(web(at), timeout=timeout)
    try:
        connection.request("POST", "/v3/watch", "\n".join(map(json.dumps, requests)))
        for line in connection.getresponse():
            yield json.loads(line).get("result") or {"failed": True}
    except (OSError, http.client.HTTPException, ValueError):
        pass
    finally:
        connection.close()


def old_watch():
    """kv's events up to its progress notification, and as many of etcd's as there must be."""
    counts["watch"] += 1
    start = max(some_revision(), floor() + 1)
    filters = [name for name in ("NOPUT", "NODELETE") if maybe(0.2)]
    create = {**span(), "start_revision": min(start, revision + 1), "prev_kv": maybe(0.6), "filters": filters, "fragment": maybe(0.3)}
    at = node()
    require(serve(at), "no leader")

    def events(responses, is_complete):
        found = []
        for response in responses:
            if response.get("canceled") or response.get("failed"):
                return ["cancelled", response.get("compact_revision"), response.get("cancel_reason")]
            found += response.get("events", [])
            if is_complete(response, found):
                return found
        return found + ["no end"]
    responses = map(from_kv, stream(at, {"create_request": to_kv(create)}, {"progress_request": {}}))
    ours = events(responses, lambda response, _: response.get("watch_id") == "-1")
    key, end = base64.b64decode(create["key"]), base64.b64decode(create["range_end"])

    def is_wanted(event):
        own = base64.b64decode(event["kv"]["key"])
        return mod(event) >= start and (key <= own < end if end else own == key) and "NO" + event.get("type", "PUT") not in filters
    require(soon(lambda: revision == 1 or history and mod(history[-1]) >= revision), "etcd's watch is behind")
    number = sum(map(is_wanted, history))
    theirs = events(map(from_etcd, stream(E, {"create_request": create})), lambda _, found: start >= compacted and len(found) >= number)
    counts["events of old watches"] += len(theirs)
    if ours != theirs:
        first = next((pair for pair in zip(ours, theirs) if pair[0] != pair[1]), None)
        differ(f"watch at node {at}, compacted {compacted}: {len(ours)} and {len(theirs)} events", create, first)


def follow_etcd():
    for response in stream(E, {"create_request": {**ALL, "start_revision": 1}}, timeout=600):
        history.extend(map(brief, from_etcd(response).get("events", [])))


def brief(event): return {**event, "kv": {**event["kv"], "value": hash(event["kv"].get("value"))}}


class Follower(threading.Thread):
    """A client that watches all keys at one node, and resumes after the last revision that it was told."""

    def __init__(self, at):
        super().__init__(daemon=True)
        self.at, self.next, self.is_over = at, revision + 1, False
        self.runs = [(self.next, [])]
        self.start()

    def run(self):
        while not self.is_over:
            for response in map(from_kv, stream(self.at, {"create_request": to_kv({**ALL, "start_revision": self.next})}, timeout=600)):
                if self.is_over:
                    return
                if "compact_revision" in response:
                    counts["long watches cancelled as compacted"] += 1
                    if response["compact_revision"] <= self.next:
                        differ(f"node {self.at} has cancelled a watch that needs revision {self.next}", response)
                    self.next = response["compact_revision"]
                    self.runs.append((self.next, []))
                    break
                if "events" in response:
                    self.runs[-1][1].extend(map(brief, response["events"]))
                    self.next = response["header"]["revision"] + 1
            time.sleep(0.2)

    def finish(self):
        if not soon(lambda: self.next > revision and mod(history[-1]) >= revision):
            differ(f"the long watch at node {self.at} stays before revision {self.next}")
        self.is_over = True
        for start, events in self.runs:
            counts["events of long watches"] += len(events)
            if events != [event for event in history if events and start <= mod(event) <= mod(events[-1])]:
                differ(f"the long watch at node {self.at} from revision {start} has other events")


def compare_everything():
    require(serve(*up), f"no service: {[log(at) for at in up]}")
    old = rng.randint(max(compacted, 1), revision)
    for at in up:
        both("kv/range", ALL, at)
        both("kv/range", {**ALL, "revision": old}, at)
        both("kv/range", {**SMALL, "revision": max(compacted, 1)}, at)
        both("lease/leases", {}, at, tidy_lease)
        both("lease/timetolive", {"ID": lease(), "keys": True}, at, tidy_lease)
    hashes = [from_kv(call(at, "maintenance/hashkv", to_kv({"revision": old}))) for at in up]
    if any(other != hashes[0] for other in hashes):
        differ("hashes", hashes)


def requests(number):
    actions = {
        lambda: both("kv/put", a_put()): 20, lambda: both("kv/deleterange", a_delete()): 5, lambda: both("kv/txn", a_txn()): 20,
        lambda: both("kv/range", a_range()): 15, sorted_range: 5, lease_request: 7, compaction: 0.6, many_keys: 3, large_put: 3,
        paged_list: 0.7, old_watch: 3}
    for action in rng.choices(list(actions), list(actions.values()), k=number):
        action()
        time.sleep(0.01)


def down(*ids, how=signal.SIGKILL):
    crash(*ids, how=how)
    up.difference_update(ids)


def back(*ids):
    start(*ids)
    up.update(ids)
    require(serve(*up, seconds=60), f"no service after a restart: {[log(at) for at in ids]}")


def kill_one(how=signal.SIGKILL):
    victim = node()
    down(victim, how=how)
    require(serve(*up), "no failover")
    requests(20)
    back(victim)


def stop_one(): kill_one(signal.SIGTERM)


def kill_all_during_writes():
    """Each acknowledged write must be there, and the one in flight may be."""
    puts, acknowledged, at = [a_large_put() for _ in range(8)], [], node()

    def write():
        while len(acknowledged) < len(puts) and "error" not in call(at, "kv/put", puts[len(acknowledged)]):
            acknowledged.append(1)
    writer = threading.Thread(target=write)
    writer.start()
    time.sleep(rng.uniform(0.02, 0.3))
    down(*NODES)
    writer.join()
    back(*NODES)
    done = from_kv(get(1, "x"))["header"]["revision"] - revision
    if not 0 <= done - len(acknowledged) <= 1:
        differ(f"{len(acknowledged)} writes were acknowledged, and {done} are there")
    for request in puts[:done]:
        must(E, "kv/put", request)
    both("kv/range", {"key": b64("x")})


def export_to_follower():
    """The follower is dead or frozen. If frozen, its watch lives through the export."""
    victim = rng.choice([at for at in NODES if at != leader()])
    before, is_frozen = store_file(victim), maybe(0.5)
    processes[victim].send_signal(signal.SIGSTOP) if is_frozen else crash(victim)
    up.remove(victim)
    for round in range(64):
        large_put()
        if round == 30 and maybe(0.6):
            compaction(revision - rng.randrange(10))
    requests(30)
    processes[victim].send_signal(signal.SIGCONT) if is_frozen else start(victim)
    if maybe(0.4):
        time.sleep(rng.uniform(0.2, 1.5))
        crash(victim)
        start(victim)
    up.add(victim)
    require(serve(*up, seconds=60), f"the follower does not catch up: {log(victim)}")
    counts["exports loaded"] += bool(soon(lambda: store_file(victim) != before, 1))
    kv("transfer", f"node{victim}", nodes=NODES)


def new_cluster(source):
    global followers, compacted
    for follower in followers:
        follower.finish()
    backup = f"{root_dir}/backup{revision}"
    if source == "backup":
        code, said = kv("backup", backup, nodes=[node()])
    down(*NODES)
    if source == "recover":
        code, said = kv("recover", "--accept-loss", data(rng.choice(NODES)), backup)
    if source == "import":
        code, said = kv("import", backup, "--from", web(E))
        jumps.clear()
    require(code == 0, said)
    for at in NODES:
        shutil.rmtree(data(at))
    start(*NODES)
    bootstrap("--from", backup)
    os.remove(backup)
    up.update(NODES)
    require(serve(*up, seconds=60), "no service after a restore")
    jumps.append((revision, int(get(1, "x")["header"]["revision"]) - revision))
    call(E, "kv/compaction", {"revision": revision, "physical": True})
    compacted = revision
    followers = [Follower(at) for at in NODES]
    both("kv/put", {"key": b64("a")})


def bootstrap(*options):
    require(soon(lambda: all(status(at, "/livez") == 200 for at in NODES), 60), "the empty nodes do not start")
    code, said = kv("bootstrap", *options, nodes=[1], timeout=300)
    require(code == 0, said)


def from_backup(): new_cluster("backup")
def from_recover(): new_cluster("recover")
def from_import(): new_cluster("import")


print(f"seed {SEED}")
spawn(E, [os.environ.get("ETCD", "etcd"), "--data-dir", f"{root_dir}/etcd", "--unsafe-no-fsync", "--log-level", "error",
          "--listen-client-urls", f"http://{web(E)}", "--advertise-client-urls", f"http://{web(E)}", "--listen-peer-urls", f"http://{raft(E)}"])
configure(settings="request_timeout_milliseconds: 20000")
start(*NODES)
bootstrap()
require(serve(E, *NODES), "no start")
threading.Thread(target=follow_etcd, daemon=True).start()
followers = [Follower(at) for at in NODES]
both("kv/put", {"key": b64("a")})
end = time.monotonic() + SECONDS
faults = []
sources = itertools.cycle(rng.sample([from_backup, from_recover, from_import], 3))
while time.monotonic() < end and len(differences) < 5:
    requests(100)
    if not faults:
        faults = [kill_one, stop_one, kill_all_during_writes, kill_all_during_writes, export_to_follower, export_to_follower]
        rng.shuffle(faults)
        faults.insert(0, next(sources))
    fault = faults.pop()
    counts[fault.__name__] += 1
    fault()
    compare_everything()
for follower in followers:
    follower.finish()
print(", ".join(f"{name}: {number}" for name, number in sorted(counts.items())))
verdict(not differences, f"{len(differences)} differences up to revision {revision}, seed {SEED}")
