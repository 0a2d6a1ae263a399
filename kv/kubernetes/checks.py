"""Runs the control plane of Kubernetes 1.34.3 on a store that speaks etcd's API, and checks it.

    checks.py 127.0.0.1:2379,127.0.0.1:2380,127.0.0.1:2381

It needs kube-apiserver, kube-controller-manager, kubectl and openssl. With https:// endpoints it reads ETCDCTL_CACERT,
ETCDCTL_CERT and ETCDCTL_KEY. It writes about 100 MB and compacts the store, so give it one whose history nobody needs.
KEEP_LOGS=1 keeps the logs of the servers. FIRST_PORT=N uses eight ports from N on instead of free ones.
STORE_IS_KILLED=1 retries a request once after a 500, because a write at a member that dies has an unknown outcome.
"""
import asyncio, base64, http.client, itertools, json, os, re, secrets, shutil, signal, socket, ssl
import subprocess, sys, tempfile, threading, time
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote, urlsplit

ENDPOINTS = [urlsplit(one if "://" in one else "http://" + one) for one in sys.argv[1].split(",")]
CA, CERTIFICATE, KEY = (os.environ.get("ETCDCTL_" + name) for name in ("CACERT", "CERT", "KEY"))
DIR = tempfile.mkdtemp(prefix="kubernetes-")
PREFIX = "/check-" + secrets.token_hex(4)
TOKEN = secrets.token_hex(16)
# After this many seconds, no further check begins.
LATEST_START = time.monotonic() + 200
PORTS = itertools.count(int(os.environ["FIRST_PORT"])) if "FIRST_PORT" in os.environ else None
processes, failures = [], []


class Short(Exception):
    pass


def need(condition, reason):
    if not condition:
        raise Short(reason)


def wait_for(seconds, condition, reason):
    end = time.monotonic() + seconds
    while not (result := condition()):
        need(time.monotonic() < end, f"after {seconds} s, {reason}")
        time.sleep(0.3)
    return result


def check(function):
    """Runs a check right away, and prints its result."""
    name = function.__name__.replace("_", "-")
    try:
        need(time.monotonic() < LATEST_START, "not tried, because the checks before it took too long")
        function()
        print("holds", name, flush=True)
    except Exception as error:
        reason = str(error) if isinstance(error, Short) else repr(error)
        print(f"falls short {name}: {' '.join(reason.split())[:300]}", flush=True)
        failures.append(name)


def in_parallel(function, items, threads=8):
    with ThreadPoolExecutor(threads) as pool:
        return list(pool.map(function, items))


def free_port():
    if PORTS:
        return next(PORTS)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def start(name, *command):
    with open(f"{DIR}/{name}.log", "w") as log:
        processes.append(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log))
    return processes[-1]


def ask_store(path, body=None, endpoint=ENDPOINTS[0], with_certificate=True):
    """Queries the store directly, over HTTP."""
    if endpoint.scheme == "https":
        context = ssl.create_default_context(cafile=CA)
        if CERTIFICATE and with_certificate:
            context.load_cert_chain(CERTIFICATE, KEY)
        connection = http.client.HTTPSConnection(endpoint.netloc, timeout=10, context=context)
    else:
        connection = http.client.HTTPConnection(endpoint.netloc, timeout=10)
    connection.request("GET" if body is None else "POST", path, body and json.dumps(body))
    answer = connection.getresponse()
    return answer.status, answer.read().decode()


def encode(text):
    return base64.b64encode(text.encode()).decode()


OWN_KEYS = {"key": encode(PREFIX + "/"), "range_end": encode(PREFIX + "0")}


class Relay:
    """A proxy between an API server and the store, so that a check can cut their connections."""

    def __init__(self):
        self.loop, self.writers, self.urls, self.is_open = asyncio.new_event_loop(), set(), [], True
        self.loop.set_exception_handler(lambda *_: None)
        for endpoint in ENDPOINTS:
            port = free_port()
            serve = lambda *client, endpoint=endpoint: self.serve(endpoint, *client)
            self.loop.run_until_complete(asyncio.start_server(serve, "127.0.0.1", port, backlog=500))
            self.urls.append(f"{endpoint.scheme}://127.0.0.1:{port}")
        threading.Thread(target=self.loop.run_forever, daemon=True).start()

    async def serve(self, endpoint, reader, writer):
        async def copy(source, target):
            self.writers.add(target)
            try:
                while data := await source.read(1 << 18):
                    target.write(data)
                    await target.drain()
            finally:
                self.writers.discard(target)
                target.close()

        try:
            if self.is_open:
                store_reader, store_writer = await asyncio.open_connection(endpoint.hostname, endpoint.port)
                await asyncio.gather(copy(reader, store_writer), copy(store_reader, writer), return_exceptions=True)
        finally:
            writer.close()

    def cut(self):
        self.loop.call_soon_threadsafe(lambda: [writer.transport.abort() for writer in list(self.writers)])


class Api:
    """A kube-apiserver with default features, and a client for it."""

    def __init__(self, name, *flags):
        self.name, self.port, self.relay, self.local = name, free_port(), Relay(), threading.local()
        if not os.path.exists(f"{DIR}/accounts.key"):
            subprocess.run(["openssl", "genrsa", "-out", f"{DIR}/accounts.key"], check=True, capture_output=True)
            with open(f"{DIR}/tokens.csv", "w") as file:
                file.write(f"{TOKEN},admin,admin,system:masters\n")
        self.config = f"{DIR}/{name}.config"
        with open(self.config, "w") as file:
            cluster = {"server": f"https://127.0.0.1:{self.port}", "insecure-skip-tls-verify": True}
            json.dump({"apiVersion": "v1", "kind": "Config", "current-context": "it",
                       "clusters": [{"name": "it", "cluster": cluster}], "users": [{"name": "it", "user": {"token": TOKEN}}],
                       "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}]}, file)
        files = {"cafile": CA, "certfile": CERTIFICATE, "keyfile": KEY}
        self.process = start(
            name, "kube-apiserver", "--etcd-servers=" + ",".join(self.relay.urls), "--etcd-prefix=" + PREFIX,
            *(f"--etcd-{flag}={path}" for flag, path in files.items() if path),
            "--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", f"--secure-port={self.port}",
            "--endpoint-reconciler-type=none", "--service-cluster-ip-range=10.96.0.0/16", "--authorization-mode=RBAC",
            f"--cert-dir={DIR}/{name}", f"--token-auth-file={DIR}/tokens.csv", "--service-account-issuer=https://localhost",
            f"--service-account-key-file={DIR}/accounts.key", f"--service-account-signing-key-file={DIR}/accounts.key", *flags)

    def wait_until_ready(self):
        def is_ready():
            try:
                return self.process.poll() is not None or self.ask("GET", "/readyz")[0] == 200
            except OSError:
                return False

        wait_for(70, is_ready, "kube-apiserver is not ready")
        need(self.process.poll() is None, "kube-apiserver exited: " + self.log().strip().rsplit("\n", 1)[-1])

    def log(self):
        with open(f"{DIR}/{self.name}.log", errors="replace") as file:
            return file.read()

    def connect(self):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        return http.client.HTTPSConnection("127.0.0.1", self.port, timeout=30, context=context)

    def ask(self, method, path, body=None, kind="application/json"):
        connection, self.local.connection = getattr(self.local, "connection", None) or self.connect(), None
        connection.request(method, path, body and json.dumps(body), {"Authorization": "Bearer " + TOKEN, "Content-Type": kind})
        answer = connection.getresponse()
        text = answer.read().decode()
        self.local.connection = connection
        return answer.status, json.loads(text) if text.startswith("{") else text

    def do(self, method, path, body=None, kind="application/json"):
        status, answer = self.ask(method, path, body, kind)
        if status == 500 and os.environ.get("STORE_IS_KILLED"):
            status, answer = self.ask(method, path, body, kind)
            if method == "POST" and status == 409:
                return self.get(f"{path}/{body['metadata']['name']}")
        if status >= 300:
            raise Short(f"{status} {answer['message'] if isinstance(answer, dict) else answer}")
        return answer

    def get(self, path):
        return self.do("GET", path)

    def namespace(self, name):
        self.do("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
        return "/api/v1/namespaces/" + name

    def watch(self, path, query, seconds=10):
        """Starts a watch right away, and yields its events. An error event fails the check."""
        connection = self.connect()
        connection.timeout = seconds + 10
        connection.request("GET", f"{path}?watch=1&timeoutSeconds={seconds}&{query}", None, {"Authorization": "Bearer " + TOKEN})
        answer = connection.getresponse()

        def events():
            need(answer.status == 200, f"the watch is refused with {answer.status}")
            for event in map(json.loads, answer):
                if event["type"] == "ERROR":
                    raise Short("the watch ends with {code} {message}".format(**event["object"]))
                yield event["type"], event["object"]

        return events()

    def metric(self, name, *labels):
        """The sum of the series of a metric that have all of these labels."""
        lines = [line for line in self.get("/metrics").splitlines() if re.match(name + "[{ ]", line)]
        return sum(float(line.rsplit(" ", 1)[1]) for line in lines if all(label in line for label in labels))

    def kubectl(self, *words):
        done = subprocess.run(["kubectl", "--kubeconfig", self.config, "--cache-dir", DIR + "/kubectl", *words],
                              stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=40)
        need(done.returncode == 0, f"kubectl {words[0]}: {done.stderr}")
        return done.stdout


def config_map(name, value="1"):
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"value": value}}


def event(namespace, name):
    return {"metadata": {"name": name}, "involvedObject": {"namespace": namespace.rsplit("/", 1)[1]}}


def version(thing):
    return thing["metadata"]["resourceVersion"]


def names(listing):
    return [item["metadata"]["name"] for item in listing["items"]]


def finish():
    for process in processes:
        process.kill()
        process.wait()
    try:
        ask_store("/v3/kv/deleterange", OWN_KEYS)
    except (OSError, http.client.HTTPException):
        pass
    if os.environ.get("KEEP_LOGS"):
        print("the logs are in", DIR, file=sys.stderr)
    else:
        shutil.rmtree(DIR)


def run(checks):
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))
    try:
        checks()
    finally:
        finish()
    sys.exit(bool(failures))


# The checks.
@run
def checks():
    @check
    def version_is_enough_for_kubeadm():
        text = json.loads(ask_store("/version")[1])["etcdserver"]
        need(list(map(int, re.findall(r"\d+", text)[:3])) >= [3, 5, 24], f"/version says {text}; kubeadm 1.34.3 needs 3.5.24")

    @check
    def answers_the_probes_of_kubeadm():
        answers = {path: ask_store(path)[0] for path in ("/health", "/livez", "/readyz")}
        need(set(answers.values()) == {200}, str(answers))

    if ENDPOINTS[0].scheme == "https":
        @check
        def a_certificate_is_needed_and_enough():
            status, text = ask_store("/v3/kv/range", OWN_KEYS)
            need(status == 200, f"with the certificate: {status} {text}")
            try:
                status, _ = ask_store("/v3/kv/range", OWN_KEYS, with_certificate=False)
            except (OSError, http.client.HTTPException):
                return
            need(status != 200, "a client without a certificate can read all keys, and with them all secrets")

    api = Api("first")

    @check
    def starts():
        api.wait_until_ready()

    if "starts" in failures:
        return

    @check
    def create_update_delete():
        maps = api.namespace("objects") + "/configmaps"
        first = api.do("POST", maps, config_map("one"))
        need(api.ask("POST", maps, config_map("one"))[0] == 409, "an object was created twice")
        second = api.do("PUT", maps + "/one", {**first, "data": {"value": "2"}})
        need(api.ask("PUT", maps + "/one", {**first, "data": {"value": "3"}})[0] == 409, "an update of an old version was done")
        need(api.get(maps + "/one") == second, "the object is not as it was written")
        old = {"preconditions": {"resourceVersion": version(first)}}
        need(api.ask("DELETE", maps + "/one", old)[0] == 409, "a deletion of an old version was done")
        api.do("DELETE", maps + "/one")
        need(api.ask("GET", maps + "/one")[0] == 404, "the object is still there")

    @check
    def writers_at_once_lose_nothing():
        path = api.namespace("apply") + "/configmaps/shared"
        apply = lambda n: api.do("PATCH", f"{path}?fieldManager=m{n}", {**config_map("shared"), "data": {f"k{n}": "1"}},
                                 "application/apply-patch+yaml")
        apply(0)
        in_parallel(apply, range(1, 40))
        count = len(api.get(path)["data"])
        need(count == 40, f"40 fields were applied, and the object has {count}")

    @check
    def custom_resources():
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        api.do("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", {
            "metadata": {"name": "rafts.example.com"},
            "spec": {"group": "example.com", "scope": "Cluster", "names": {"plural": "rafts", "kind": "Raft"},
                     "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}]}})
        rafts = "/apis/example.com/v1/rafts"
        wait_for(15, lambda: api.ask("GET", rafts)[0] == 200, "the new kind is not served")
        api.do("POST", rafts, {"apiVersion": "example.com/v1", "kind": "Raft", "metadata": {"name": "little"}})
        need(api.kubectl("get", "rafts", "-o", "name").strip() == "raft.example.com/little", "kubectl does not list it")

    @check
    def pages_show_one_moment():
        # The API server has no cache for events, so each page comes from the store.
        namespace = api.namespace("pages")
        events, expected = namespace + "/events", [f"e{n:03}" for n in range(120)]
        in_parallel(lambda name: api.do("POST", events, event(namespace, name)), expected)
        page = first = api.get(events + "?limit=50")
        need(page["metadata"].get("remainingItemCount") == 70, f"the first page says {page['metadata']}")
        api.do("DELETE", events + "/e100")
        api.do("POST", events, event(namespace, "late"))
        seen = names(page)
        while token := page["metadata"].get("continue"):
            page = api.get(f"{events}?limit=50&continue={quote(token)}")
            seen += names(page)
        need(seen == expected, "later pages show later changes")
        exact = api.get(f"{events}?resourceVersion={version(first)}&resourceVersionMatch=Exact")
        need(names(exact) == expected, "the list at an exact version shows later changes")

    @check
    def watch_after_a_list():
        maps = api.namespace("watch") + "/configmaps"
        since = version(api.get(maps))
        api.do("POST", maps, config_map("one"))
        events = api.watch(maps, f"resourceVersion={since}&allowWatchBookmarks=true", seconds=4)
        api.do("PUT", maps + "/one", config_map("one", "2"))
        api.do("DELETE", maps + "/one")
        seen = [(kind, thing.get("data", {}).get("value")) for kind, thing in events]
        changes = [one for one in seen if one[0] != "BOOKMARK"]
        need(changes == [("ADDED", "1"), ("MODIFIED", "2"), ("DELETED", "2")] and changes != seen, f"the events are {seen}")

    def quiet_secrets(name):
        """A kind with one object, after which only another kind has changed."""
        namespace = api.namespace(name)
        api.do("POST", namespace + "/secrets", {"metadata": {"name": "one"}})
        api.do("POST", namespace + "/configmaps", config_map("later"))
        return namespace + "/secrets"

    @check
    def watch_without_a_version():
        kind, _ = next(api.watch(quiet_secrets("plain"), ""))
        need(kind == "ADDED", f"the first event is {kind}")

    @check
    def streaming_list():
        events = api.watch(quiet_secrets("stream"), "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true")
        kinds = [kind for kind, _ in itertools.islice(events, 2)]
        need(kinds == ["ADDED", "BOOKMARK"], f"the events are {kinds}")

    @check
    def list_not_older_than_the_last_list():
        path = quiet_secrets("again")
        again = api.get(f"{path}?resourceVersion={version(api.get(path))}&resourceVersionMatch=NotOlderThan")
        need(names(again) == ["one"], f"the list has {names(again)}")

    @check
    def lists_come_from_the_cache():
        path = quiet_secrets("cache")
        cached = lambda: api.metric("apiserver_watch_cache_consistent_read_total", 'resource="secrets"', 'success="true"', 'fallback="false"')
        before = cached()
        for _ in range(10):
            need(names(api.get(path)) == ["one"], "the list is wrong")
        count = cached() - before
        need(count >= 10, f"{count:.0f} of 10 lists came from the cache of the API server; the store had to send the others")

    @check
    def large_objects():
        maps = api.namespace("large") + "/configmaps"
        value = secrets.token_hex(500_000)
        in_parallel(lambda n: api.do("POST", maps, config_map(f"m{n}", value)), range(6), threads=2)
        need([item["data"]["value"] for item in api.get(maps)["items"]] == [value] * 6, "six objects of 1 MB do not come back")
        huge = {"apiVersion": "example.com/v1", "kind": "Raft", "metadata": {"name": "huge"}, "spec": "x" * 1_800_000}
        status, answer = api.ask("POST", "/apis/example.com/v1/rafts", huge)
        need(status >= 400 and "too large" in answer["message"], f"an object of 1.8 MB gets {status}")
        api.do("DELETE", maps)

    @check
    def controllers_do_their_work():
        manager = start("manager", "kube-controller-manager", "--kubeconfig", api.config, "--secure-port=0",
                        "--controllers=deployment,replicaset,garbagecollector,namespace,serviceaccount",
                        "--kube-api-qps=500", "--kube-api-burst=500")
        try:
            namespace = api.namespace("work")
            in_parallel(lambda n: api.do("POST", namespace + "/configmaps", config_map(f"m{n}")), range(1000))
            api.kubectl("-n", "work", "create", "deployment", "web", "--image=none", "--replicas=20")
            pods = lambda: len(api.get(namespace + "/pods")["items"])
            wait_for(40, lambda: pods() == 20, "the deployment does not have its 20 pods")
            lease = api.get("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager")
            need(lease["spec"]["holderIdentity"], "no controller manager is elected")
            api.kubectl("-n", "work", "delete", "deployment", "web")
            wait_for(30, lambda: pods() == 0, "the pods of a deleted deployment are still there")
            api.do("DELETE", namespace)
            wait_for(40, lambda: api.ask("GET", namespace)[0] == 404, "a deleted namespace with 1,000 objects is still there")
        finally:
            manager.kill()

    # Kubernetes counts on five minutes of history. These two checks have 45 writes of 1 MB, in some
    # seconds.
    def write_much(name):
        maps = api.namespace(name) + "/configmaps"
        api.do("POST", maps, config_map("big"))
        for n in range(45):
            api.do("PUT", maps + "/big", config_map("big", f"{n:02}" * 500_000))

    @check
    def next_page_after_many_bytes():
        events = "/api/v1/namespaces/pages/events"
        token = api.get(events + "?limit=50")["metadata"]["continue"]
        began = time.monotonic()
        write_much("much")
        status, answer = api.ask("GET", f"{events}?limit=50&continue={quote(token)}")
        need(status == 200, f"{time.monotonic() - began:.0f} s after the first page, the second gets {status} {answer.get('reason')}")

    @check
    def caches_outlast_a_new_connection():
        # kubeadm lets etcd report the progress of quiet watches every five seconds.
        time.sleep(6)
        filled = lambda: api.metric("apiserver_watch_cache_initializations_total")
        before = filled()
        api.relay.cut()
        time.sleep(7)
        count = filled() - before
        need(before > 0, "the API server has no metric for this")
        need(count == 0, f"{count:.0f} caches were thrown away with all watches of their clients, and were read again")

    second = Api("second", "--event-ttl=4s", "--lease-reuse-duration-seconds=1", "--etcd-compaction-interval=3s")

    @check
    def a_second_server_sees_each_write():
        second.wait_until_ready()
        maps = api.namespace("both") + "/configmaps"
        for n in range(20):
            api.do("POST", maps, config_map(f"m{n}"))
            need(len(second.get(maps)["items"]) == n + 1, "a list lacks what the other server has just created")

    @check
    def events_end_with_their_lease():
        namespace = second.namespace("brief")
        created = second.do("POST", namespace + "/events", event(namespace, "one"))
        began = time.monotonic()
        kind, _ = next(second.watch(namespace + "/events", f"resourceVersion={version(created)}", seconds=15), ("nothing", None))
        seconds = time.monotonic() - began
        need(kind == "DELETED" and seconds > 3, f"an event with 4 s to live: {kind} after {seconds:.1f} s")

    @check
    def compaction_ends_old_pages():
        events = "/api/v1/namespaces/pages/events"
        next_page = f"{events}?limit=50&continue=" + quote(second.get(events + "?limit=50")["metadata"]["continue"])
        wait_for(20, lambda: second.ask("GET", next_page)[0] == 410, "an old page can still be read")
        token = second.ask("GET", next_page)[1]["metadata"]["continue"]
        need(len(second.get(f"{events}?continue={quote(token)}")["items"]) == 70, "the token in the error does not lead to the rest")
        need("compact failed" not in second.log(), "the API server logs that its compaction has failed")
