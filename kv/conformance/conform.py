"""Plays scenarios against a server that speaks etcd's v3 API, and compares its answers with those of etcd 3.7.

The answers were recorded from etcd 3.5.30, except for those marked "As in 3.7". We wrote these by hand, from the known
differences between the two versions, so 3.5 fails exactly these steps. Only record again with 3.7.

    conform.py check --endpoint 127.0.0.1:2379     any server; exits 1 if an answer differs
    conform.py check                               a fresh etcd, started for this (`etcd` in the PATH)
    conform.py record                              writes the answers of a fresh etcd into the scenarios

Each step of a scenario is a line with a method and a request, followed by the expected answers, indented:

    Put {"key": "@a", "value": "1"}             one call; the answer comes before the next step
    Watch#w {"create_request": {"key": "@a"}}   a stream or a call that blocks, named w
    #w {"progress_request": {}}                 one more message on the stream w
    Put as root {…}                             with the token of the last Authenticate of that user
    POST /v3/kv/range {…}                       by HTTP; POST#w for a stream
    wait 3                                      waits up to 3 seconds for answers on the streams

Values that differ from run to run have names: "@" at the start of a key is a prefix used by this scenario alone,
"r" is the revision when the scenario starts, "r+1" the next one, and "lease1" the first lease.
"""
import argparse, base64, collections, contextlib, http.client, json, pathlib, queue, re, secrets, socket, subprocess, sys
import tempfile, threading, time

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from grpc_tools import protoc

HERE = pathlib.Path(__file__).parent
PROTO = HERE.parent / "proto"
PROTOCOLS = ["etcdserverpb.proto", "v3lockpb.proto", "v3electionpb.proto", "health.proto"]
QUIET = 0.6        # seconds without an answer after which a recording goes on
TIMEOUT = 30      # seconds that a comparison waits for an answer
REVISIONS = {"revision", "create_revision", "mod_revision", "compact_revision", "min_mod_revision", "max_mod_revision",
             "min_create_revision", "max_create_revision", "start_revision", "hash_revision", "rev"}
MEASURED = {"raft_term", "cluster_id", "member_id", "memberID", "dbSize", "dbSizeInUse", "leader", "raftIndex",
            "raftTerm", "raftAppliedIndex", "hash", "remaining_bytes", "authRevision"}
TEXTS = {"version", "peerURLs", "clientURLs", "token", "etcdserver", "etcdcluster"}
# Fields of later versions, which a server may have.
LATER = {"storageVersion", "dbSizeQuota", "downgradeInfo"}
# kv's own field for the operator. It depends on the machine: a node that is held up for a moment adds a note.
OWN = {"notes"}
BYTES = {"key", "range_end", "value", "keys", "blob"}


class Names:
    """Translates between the values of this run and their names in the scenario."""

    def __init__(self, revision):
        self.prefix = "~~%x/" % time.time_ns()
        self.revision = revision
        self.leases = {}

    def lease(self, name):
        return self.leases.setdefault(name, secrets.randbits(60) + 1)

    def lease_name(self, number):
        for name, known in self.leases.items():
            if known == number:
                return name
        name = f"lease{len(self.leases) + 1}"
        self.leases[name] = number
        return name

    def number(self, text):
        if match := re.fullmatch(r"r([+-]\d+)?", text):
            return self.revision + int(match[1] or 0)
        return self.lease(text) if text.startswith("lease") else int(text)

    def revision_name(self, number):
        return "r%+d" % (number - self.revision) if number != self.revision else "r"

    def to_bytes(self, text):
        if match := re.fullmatch(r"(\d+) bytes", text):
            return bytes(int(match[1]))
        text = re.sub(r"\{(lease\d+)\}", lambda m: "%x" % self.lease(m[1]), text)
        return (self.prefix + text[1:] if text.startswith("@") else text).encode()

    def from_bytes(self, value):
        if len(value) > 200:
            return f"{len(value)} bytes"
        text = value.decode(errors="backslashreplace")
        text = re.sub(r"(?<=/)[0-9a-f]{8,16}$", lambda m: "{%s}" % self.lease_name(int(m[0], 16)), text)
        return text.replace(self.prefix, "@")

    def readable(self, value, field="", message="", over_http=False):
        """An answer with names in place of the values of this run."""
        if isinstance(value, dict):
            if len(value) == 4 and {"cluster_id", "member_id", "revision", "raft_term"} == set(value):
                return self.readable(value["revision"], "revision", "", over_http)
            shown = {k: self.readable(v, k, message, over_http) for k, v in value.items() if k not in LATER | OWN}
            if "grantedTTL" in value and 0 < int(value.get("TTL", 0)) <= int(value["grantedTTL"]):
                shown["TTL"] = "running"
            return shown
        if isinstance(value, list):
            value = sorted(value) if field == "keys" else value
            shown = [self.readable(v, field, message, over_http) for v in value]
            if field == "members":  # A cluster has any number of them, and each must look like etcd's.
                return [member for index, member in enumerate(shown) if member not in shown[:index]]
            return [f"{len(shown)} times", shown[0]] if len(shown) > 9 and shown.count(shown[0]) == len(shown) else shown
        if isinstance(value, bytes):
            return self.from_bytes(value)
        if over_http and isinstance(value, str):
            if field in BYTES or field == "name" and ("lock" in message or "election" in message):
                return self.from_bytes(base64.b64decode(value, validate=True))
            if field in REVISIONS | MEASURED | {"lease", "ID"} and value.lstrip("-").isdigit():
                return self.readable(int(value), field, message)
        elif over_http and field in REVISIONS | MEASURED:
            return f"{value}, not a string"
        if field in REVISIONS:
            return self.revision_name(value)
        if field == "lease" or field == "ID" and "ease" in message:
            return self.lease_name(value)
        if field in MEASURED or field == "ID":
            return "a number" if value else 0
        if isinstance(value, str) and (field in TEXTS and not value.isdigit() or field == "name" and "ember" in message):
            return "a text" if value else ""
        return value

    def to_http(self, value, field="", path=""):
        if isinstance(value, dict):
            return {k: self.to_http(v, k, path) for k, v in value.items()}
        if isinstance(value, list):
            return [self.to_http(v, field, path) for v in value]
        if isinstance(value, str):
            if field in BYTES or field in ("name", "rangeEnd") and "auth" not in path:
                return base64.b64encode(self.to_bytes(value)).decode()
            if re.fullmatch(r"r([+-]\d+)?|lease\d+", value):
                return str(self.number(value))
        return value


class Protocol:
    """Finds methods by their short names, and fills and reads their messages."""

    def __init__(self):
        with tempfile.NamedTemporaryFile() as file:
            assert protoc.main(["", f"-I{PROTO}", "--include_imports", f"--descriptor_set_out={file.name}", *PROTOCOLS]) == 0
            files = descriptor_pb2.FileDescriptorSet.FromString(pathlib.Path(file.name).read_bytes())
        pool = descriptor_pool.DescriptorPool()
        self.methods = {}
        for file in files.file:
            pool.Add(file)
        for file in files.file:
            for service in pool.FindFileByName(file.name).services_by_name.values():
                for method in service.methods:
                    self.methods[method.name] = method

    @staticmethod
    def fill(message, data, names):
        for name, value in data.items():
            field = message.DESCRIPTOR.fields_by_name[name]
            target = getattr(message, name)
            one = lambda v: (names.to_bytes(v) if field.type == field.TYPE_BYTES
                             else field.enum_type.values_by_name[v].number if field.enum_type and isinstance(v, str)
                             else names.number(v) if isinstance(v, str) and field.type != field.TYPE_STRING else v)
            if field.message_type and isinstance(value, list):
                for item in value:
                    for _ in range(item.pop("times", 1)):
                        Protocol.fill(target.add(), item, names)
            elif field.message_type:
                target.SetInParent()
                Protocol.fill(target, value, names)
            elif isinstance(value, list):
                target.extend(map(one, value))
            else:
                setattr(message, name, one(value))
        return message

    @staticmethod
    def to_dict(message):
        def one(field, value):
            if field.message_type:
                return Protocol.to_dict(value)
            return field.enum_type.values_by_number[value].name if field.enum_type else value
        return {field.name: one(field, value) if not hasattr(value, "append") else [one(field, v) for v in value]
                for field, value in message.ListFields()}


class Run:
    """A scenario that is being played."""

    def __init__(self, address, protocol):
        self.address, self.protocol = address, protocol
        # This is the authority that the library sends when it has several addresses. It is not a valid host name.
        options = [("grpc.default_authority", f"{address},{address}"), ("grpc.max_receive_message_length", -1)]
        self.channel = grpc.insecure_channel(address, options=options)
        self.tokens, self.sends, self.ends = {}, {}, []
        self.reply_timeout = TIMEOUT
        self.answers = queue.Queue()
        self.names = Names(self.call("Range", {"key": "x"}, names=Names(0))["header"]["revision"])

    def call(self, method, data, names=None, user=None, label=None):
        method = self.protocol.methods[method]
        request, answer = map(message_factory.GetMessageClass, (method.input_type, method.output_type))
        kind = ("stream_" if method.client_streaming else "unary_") + ("stream" if method.server_streaming else "unary")
        call = getattr(self.channel, kind)(f"/{method.containing_service.full_name}/{method.name}",
                                           request.SerializeToString, answer.FromString)
        fill = lambda data: Protocol.fill(request(), data, names or self.names)
        metadata = [("token", self.tokens[user])] if user else None
        if label is None and kind == "unary_unary":
            return Protocol.to_dict(call(fill(data), timeout=TIMEOUT, metadata=metadata))
        if method.client_streaming:
            messages = queue.Queue()
            self.sends[label] = lambda data: messages.put(fill(data))
            self.sends[label](data)
            answers = call(iter(messages.get, None), metadata=metadata)
            self.ends.append(lambda: messages.put(None))
        else:
            answers = call(fill(data), metadata=metadata) if method.server_streaming else call.future(fill(data), metadata=metadata)
        self.ends.append(answers.cancel)

        def read():
            try:
                for message in answers if method.server_streaming else [answers.result()]:
                    self.answers.put((label, method.name, Protocol.to_dict(message)))
                if method.server_streaming and not method.client_streaming:
                    self.answers.put((label, method.name, "end"))
            except (grpc.RpcError, grpc.FutureCancelledError) as error:
                self.answers.put((label, method.name, self.failure(error)))
        threading.Thread(target=read, daemon=True).start()

    def post(self, method, path, data, label):
        connection = http.client.HTTPConnection(self.address, timeout=TIMEOUT if label is None else None)
        connection.request(method, path, json.dumps(self.names.to_http(data, path=path)) if method == "POST" else None)

        def read():
            response = connection.getresponse()
            if label is None:
                body = response.read().decode()
                return f"{response.status} {self.text(json.loads(body), path, True)}" if body[:1] == "{" else str(response.status)
            try:
                while line := response.readline():
                    self.answers.put((label, path, json.loads(line)))
            except OSError:
                pass  # the scenario is over
        if label is None:
            return read()
        self.ends.append(lambda: connection.sock and connection.sock.shutdown(2))
        threading.Thread(target=read, daemon=True).start()

    @staticmethod
    def failure(error):
        if not hasattr(error, "code"):
            return "cancelled"
        # etcd's error texts are part of the protocol, because its client recognizes errors by them.
        own = re.match(r"(etcdserver|election|mvcc|auth): ", error.details())
        return f"{error.code().name} {error.details()}" if own else error.code().name

    def text(self, answer, message, over_http=False):
        return answer if isinstance(answer, str) else json.dumps(
            self.names.readable(answer, "", message, over_http), ensure_ascii=False)

    def lines(self, label, method, answer):
        """The lines for an answer on a stream. Events of several revisions may come together or apart."""
        over_http = method.startswith("/")
        body = answer.get("result", answer) if over_http else answer
        if isinstance(body, dict) and body.get("events"):
            groups = collections.defaultdict(list)
            for event in body["events"]:
                groups[int(event["kv"]["mod_revision"])].append(event)
            assert int(body["header"]["revision"]) >= max(groups), "an event is newer than the header"
            for events in groups.values():
                yield f"#{label} " + self.text({**{k: v for k, v in body.items() if k != "header"}, "events": events}, method, over_http)
        else:
            yield f"#{label} " + self.text(answer, method, over_http)

    def step(self, line, expected):
        """Does a step and returns the answers. `expected` is how many to wait for, None in a recording."""
        reply_timeout = self.reply_timeout
        shown = []
        if match := re.fullmatch(r"wait (\d+)", line):
            reply_timeout += int(match[1])
            if not expected:
                time.sleep(int(match[1]))
        elif match := re.fullmatch(r"(POST|GET)(?:#(\w+))? (\S+) (.*)", line):
            if answer := self.post(match[1], match[3], json.loads(match[4]), match[2]):
                shown.append(answer)
        elif match := re.fullmatch(r"#(\w+) (.*)", line):
            self.sends[match[1]](json.loads(match[2]))
        else:
            method, label, user, data = re.fullmatch(r"(\w+)(?:#(\w+))?(?: as (\w+))? (.*)", line).groups()
            data = json.loads(data)
            try:
                if answer := self.call(method, data, user=user, label=label):
                    shown.append(self.text(answer, method))
                    if method == "Authenticate":
                        self.tokens[data["name"]] = answer["token"]
                elif label is None:
                    shown.append("{}")
            except grpc.RpcError as error:
                shown.append(self.failure(error))
        if expected == 0 and self.ends:
            time.sleep(0.2)  # a call that blocks must have arrived before the next step
        streamed = []
        deadline = time.monotonic() + reply_timeout
        while self.sends or self.ends:
            if expected is not None and len(shown) + len(streamed) >= expected:
                break
            try:
                left = QUIET if expected is None else max(0, deadline - time.monotonic())
                streamed += self.lines(*self.answers.get(timeout=left))
            except queue.Empty:
                self.reply_timeout = QUIET  # after a missing answer, the rest of the scenario need not take long
                break
        watch = lambda line: (line.split()[0], int((re.search(r'"watch_id": "?(\d+)', line) or [0, 0])[1]))
        return shown + sorted(streamed, key=watch)

    def close(self):
        late = []
        if self.ends:
            time.sleep(0.1)
            while not self.answers.empty():
                late += self.lines(*self.answers.get())
        for end in self.ends:
            end()
        for lease in self.names.leases.values():
            try:
                self.call("LeaseRevoke", {"ID": lease})
            except grpc.RpcError:
                pass
        self.channel.close()
        return late


def parse(text):
    """Splits a file into lines that stay, and steps: lists of a line and its answers."""
    parts = []
    for line in text.splitlines():
        if line.startswith("  "):
            parts[-1].append(line[2:])
        elif not line or line[0] == "#" and line[1:2] in " " or line.startswith("== "):
            parts.append(line)
        else:
            parts.append([line])
    return parts


@contextlib.contextmanager
def fresh_etcd():
    """Starts the `etcd` of the PATH with an empty store, and yields its address."""
    with tempfile.TemporaryDirectory() as directory, socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = "127.0.0.1:%d" % free.getsockname()[1]
        free.close()
        with open(directory + "/log", "w") as log:
            server = subprocess.Popen(
                ["etcd", "--data-dir", directory + "/data", "--listen-peer-urls", "http://127.0.0.1:0",
                 "--listen-client-urls", "http://" + address, "--advertise-client-urls", "http://" + address],
                stdout=log, stderr=log)
        try:
            grpc.channel_ready_future(grpc.insecure_channel(address)).result(timeout=30)
            yield address
        finally:
            server.terminate()
            server.wait()


def plain(line):
    """A line without the order of the fields of its JSON, which does not matter."""
    start = line.find("{")
    return line if start < 0 else line[:start] + json.dumps(json.loads(line[start:]), sort_keys=True)


def play(address, parts, chosen, recording, report):
    """Plays the chosen scenarios of a file. Returns how many steps had the right answers, and how many not."""
    protocol = Protocol()
    run, name = None, ""
    passed = failed = 0
    for part in parts + ["== "]:
        if isinstance(part, str):
            if part.startswith("== "):
                if run and (late := run.close()):
                    failed += 1
                    report(f"{name}: more answers than expected", [], late)
                name = part[3:]
                try:
                    run = Run(address, protocol) if name and chosen(name) else None
                except grpc.RpcError as error:
                    sys.exit(f"{address} cannot answer a Range, which every scenario starts with: {Run.failure(error)}")
        elif run:
            step, *expected = part
            try:
                got = run.step(step, None if recording else len(expected))
            except Exception as error:
                got = [f"the runner failed: {type(error).__name__}: {error}"]
            if recording:
                part[1:] = got
            elif list(map(plain, got)) != list(map(plain, expected)):
                failed += 1
                report(f"{name}: {step}", expected, got)
                continue
            passed += 1
    return passed, failed


def main():
    options = argparse.ArgumentParser(description="Compares a server with etcd 3.7.")
    options.add_argument("command", choices=["check", "record"])
    options.add_argument("--endpoint", metavar="HOST:PORT", help="a server that runs; without it, a fresh etcd is started")
    options.add_argument("scenarios", nargs="*", help="names of files or scenarios; all if none is given")
    options = options.parse_intermixed_args()
    recording = options.command == "record"
    passed = failed = 0
    with contextlib.nullcontext(options.endpoint) if options.endpoint else fresh_etcd() as address:
        for file in sorted((HERE / "scenarios").glob("*.txt")):
            def report(what, expected, got):
                print(f"{file.stem}/{what}", *("  - " + line for line in expected), *("  + " + line for line in got), sep="\n")

            chosen = lambda name: not options.scenarios or {name, file.stem} & set(options.scenarios)
            parts = parse(file.read_text())
            right, wrong = play(address, parts, chosen, recording, report)
            passed += right
            failed += wrong
            if recording:
                lines = [line for part in parts for line in
                         ([part] if isinstance(part, str) else [part[0], *("  " + answer for answer in part[1:])])]
                file.write_text("\n".join(lines) + "\n")
    print(f"{passed} answers recorded" if recording else f"{passed} passed, {failed} failed")
    sys.exit(failed > 0)


if __name__ == "__main__":
    main()
