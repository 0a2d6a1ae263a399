"""Runs nodes of kv for differential.py. $BIN is the directory with `kv`, $PORT the first of 40 ports."""
import atexit, base64, glob, http.client, json, os, random, shutil, signal, subprocess, sys, tempfile, time

KV = os.path.abspath(os.environ["BIN"]) + "/kv"
PORT = int(os.environ.get("PORT") or 22000 + 40 * random.randrange(24))
root_dir = tempfile.mkdtemp()
config = f"{root_dir}/cluster"
processes = {}


def raft(id): return f"127.0.0.1:{PORT + id}"
def web(id): return f"127.0.0.1:{PORT + 20 + id}"
def b64(value): return base64.b64encode(value.encode() if isinstance(value, str) else value).decode()
def data(id): return f"{root_dir}/disk{id}/node{id}"
def store_file(id): return glob.glob(f"{data(id)}/state/*/store.redb")[0]


def configure(ids=(1, 2, 3), settings=""):
    """Each node gets its own directory disk<id>, as if on its own machine. Timeouts allow for a busy host."""
    settings += "\nelection_timeout_milliseconds: [1500, 2500]"
    nodes = "".join(f'  - {{ name: node{id}, id: {id}, raft: "{raft(id)}", http: "{web(id)}" }}\n' for id in ids)
    for id in ids:
        os.makedirs(f"{root_dir}/disk{id}", exist_ok=True)
        with open(f"{config}.{id}", "w") as file:
            file.write(f"cluster: test\ndata_directory: {root_dir}/disk{id}\n{settings}\nnodes:\n{nodes}")


def spawn(name, command):
    with open(f"{root_dir}/log{name}", "a") as output:
        processes[name] = subprocess.Popen(command, stdout=output, stderr=output)


def start(*ids):
    for id in ids:
        spawn(id, [KV, "serve", "--config", f"{config}.{id}", "--name", f"node{id}"])


def crash(*ids, how=signal.SIGKILL):
    for id in ids:
        processes[id].send_signal(how)
    for id in ids:
        processes.pop(id).wait()


def log(id, lines=1): return "\n".join(open(f"{root_dir}/log{id}").read().splitlines()[-lines:]).replace(root_dir, "")


def call(id, path, body=None, token=None, timeout=10, method="POST"):
    """A request to the JSON API. If it fails, the answer has "error"."""
    connection = http.client.HTTPConnection(web(id), timeout=timeout)
    try:
        if method == "POST":
            path, body = f"/v3/{path}", json.dumps(body or {})
        connection.request(method, path, body, {"Authorization": token} if token else {})
        answer = json.load(connection.getresponse())
        return {"error": answer["message"], **answer} if "code" in answer else answer
    except (OSError, http.client.HTTPException, ValueError) as error:
        return {"error": repr(error)}
    finally:
        connection.close()


def status(id, path, timeout=5):
    """The HTTP status of a GET, or None."""
    connection = http.client.HTTPConnection(web(id), timeout=timeout)
    try:
        connection.request("GET", path)
        return connection.getresponse().status
    except (OSError, http.client.HTTPException):
        return None
    finally:
        connection.close()


def must(id, path, body=None, token=None):
    answer = call(id, path, body, token)
    require("error" not in answer, f"{path}: {answer}")
    return answer


def get(id, key, token=None, **more): return call(id, "kv/range", {"key": b64(key), **more}, token)


def kv(*words, nodes=(), timeout=60):
    """Runs a kv command, and returns its exit code and output."""
    environment = dict(os.environ, KV_NODES=",".join(map(web, nodes))) if nodes else None
    try:
        result = subprocess.run([KV, *words], env=environment, capture_output=True, text=True, timeout=timeout)
    except subprocess.TimeoutExpired:
        return 124, f"no end after {timeout} s"
    return result.returncode, (result.stdout + result.stderr).strip().replace(root_dir, "")


def soon(holds, seconds=20):
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        if result := holds():
            return result
        time.sleep(0.1)
    return False


def serve(*ids, token=None, seconds=30):
    """Whether all these nodes soon answer a read that needs a leader."""
    return soon(lambda: all("error" not in get(id, "x", token) for id in ids), seconds)


def leader(id=1): return int(soon(lambda: call(id, "maintenance/status").get("leader")))


def require(holds, what):
    """Exit code 2: the script could not run."""
    if not holds:
        print(f"could not prepare the test: {what}")
        sys.exit(2)


def verdict(is_good, what):
    print(("good: " if is_good else "FAULT: ") + what)
    sys.exit(0 if is_good else 1)


@atexit.register
def clean_up():
    crash(*list(processes))
    shutil.rmtree(root_dir)


signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))
