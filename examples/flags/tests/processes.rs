//! Runs the service as real processes, which we kill and upgrade while clients keep writing.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::Duration;
use tempfile::TempDir;
use test_support::{Process, SetOnDrop, free_address, wait_until};
use ureq::http::Request;

const FIRST: &str = env!("CARGO_BIN_EXE_flags");
const NEXT: &str = env!("CARGO_BIN_EXE_flags-next");
const IDS: [usize; 3] = [1, 2, 3];

struct Cluster {
    running: BTreeMap<usize, Process>,
    dir: TempDir,
    seeds: [String; 3],
    web: Web,
}

/// The HTTP address of each process.
#[derive(Clone)]
struct Web([String; 3]);

impl Cluster {
    fn bootstrap() -> Cluster {
        let mut cluster = Cluster {
            running: BTreeMap::new(),
            dir: tempfile::tempdir().unwrap(),
            seeds: IDS.map(|_| free_address()),
            web: Web(IDS.map(|_| free_address())),
        };
        cluster.start(1, Command::new(FIRST).arg("--bootstrap"));
        cluster.restart(2, FIRST);
        cluster.restart(3, FIRST);
        cluster
    }

    fn restart(&mut self, id: usize, program: &str) {
        self.running.remove(&id);
        self.start(id, &mut Command::new(program));
    }

    fn start(&mut self, id: usize, command: &mut Command) {
        command.arg(self.dir.path().join(id.to_string())).arg(&self.web.0[id - 1]);
        command.arg(&self.seeds[id - 1]).args(&self.seeds);
        command
            .env("SNAPSHOT_BYTES", "4000")
            .env("CATCH_UP_BYTES", "4000")
            .env("RUST_LOG", "error");
        self.running.insert(id, Process::spawn(command));
    }
}

impl Web {
    /// The status and the body of the answer. The status is 0 if there was none.
    fn ask(&self, id: usize, method: &str, path: &str, body: &str) -> (u16, String) {
        let request =
            Request::builder().method(method).uri(format!("http://{}{path}", self.0[id - 1]));
        let request = request.header("content-type", "application/json").body(body).unwrap();
        let config = ureq::config::Config::builder().http_status_as_error(false).proxy(None);
        let Ok(mut response) = config.build().new_agent().run(request) else {
            return (0, String::new());
        };
        match response.body_mut().read_to_string() {
            Ok(body) => (response.status().as_u16(), body),
            Err(_) => (0, String::new()),
        }
    }

    /// Repeats a request until it gets a 200, and returns the body.
    fn insist(&self, id: usize, method: &str, path: &str, body: &str) -> String {
        let mut answer = (0, String::new());
        wait_until(path, || {
            answer = self.ask(id, method, path, body);
            answer.0 == 200
        });
        answer.1
    }

    /// Reads a process's events until one has this text.
    fn wait_for_event(&self, id: usize, text: &str, then: impl FnOnce()) {
        self.insist(id, "GET", "/status", "");
        let request = ureq::get(format!("http://{}/events", self.0[id - 1])).config().proxy(None);
        let response =
            request.timeout_global(Some(Duration::from_secs(60))).build().call().unwrap();
        then();
        let mut lines = BufReader::new(response.into_body().into_reader()).lines();
        assert!(lines.any(|line| line.unwrap().contains(text)));
    }
}

/// Counts a flag up with compare-and-swap, at one process after another. Each swap shows whether
/// the earlier ones were applied as we were told. Returns the values that the flag may have in the
/// end.
fn count_up(web: &Web, name: &str, swaps: &AtomicUsize, is_done: &AtomicBool) -> [usize; 2] {
    let mut value = 0;
    let mut may_have_swapped = false;
    for id in IDS.into_iter().cycle().take_while(|_| !is_done.load(Relaxed)) {
        let next = (value + 1).to_string();
        match web.ask(id, "PUT", &format!("/flags/{name}?if={value}"), &next) {
            (200, _) => {}
            (409, current) => {
                assert!(may_have_swapped && current == next, "{value} became {current}")
            }
            (status, _) => {
                may_have_swapped |= status != 503;
                continue;
            }
        }
        value += 1;
        may_have_swapped = false;
        swaps.fetch_add(1, Relaxed);
    }
    [value, value + usize::from(may_have_swapped)]
}

#[test]
fn no_write_is_lost_or_repeated_through_kills_and_a_rolling_upgrade() {
    let mut cluster = Cluster::bootstrap();
    let web = cluster.web.clone();
    let names = Vec::from_iter((0..8).map(|number| format!("counter-{number}")));
    for name in &names {
        web.insist(1, "PUT", &format!("/flags/{name}"), "0");
    }
    let swaps = AtomicUsize::new(0);
    let is_done = AtomicBool::new(false);
    let more_swaps = || {
        let goal = swaps.load(Relaxed) + 100;
        wait_until("more writes", || swaps.load(Relaxed) >= goal);
    };
    thread::scope(|scope| {
        let end_clients = SetOnDrop(&is_done);
        let mut clients = Vec::new();
        for name in &names {
            clients.push(scope.spawn(|| count_up(&web, name, &swaps, &is_done)));
        }
        more_swaps();
        cluster.running.clear();
        for id in IDS {
            cluster.restart(id, FIRST);
        }
        for id in IDS {
            more_swaps();
            cluster.running.remove(&id);
            more_swaps();
            cluster.restart(id, NEXT);
        }
        more_swaps();
        drop(end_clients);
        for (name, client) in names.iter().zip(clients) {
            let possible = client.join().unwrap();
            for id in IDS {
                let value = web.insist(id, "GET", &format!("/flags/{name}"), "");
                assert!(
                    possible.contains(&value.parse().unwrap()),
                    "{value} is not in {possible:?}"
                );
            }
        }
    });
}

#[test]
fn a_command_that_comes_too_early_only_affects_the_old_processes_until_their_upgrade() {
    let mut cluster = Cluster::bootstrap();
    let web = cluster.web.clone();
    web.wait_for_event(2, r#""dark":{"value":"on"}"#, || {
        drop(web.insist(3, "PUT", "/flags/dark", "on"))
    });

    cluster.restart(1, NEXT);
    web.insist(1, "POST", "/flags/dark", r#"{"Assign": {"owner": "ann"}}"#);
    web.insist(1, "PUT", "/flags/dark", "off");
    let (status, reason) = web.ask(2, "GET", "/flags/dark", "");
    assert_eq!(status, 503, "{reason}");

    cluster.restart(2, NEXT);
    web.wait_for_event(2, r#""dark":{"owner":"ann","value":"off"}"#, || {});
}

#[test]
fn the_glue_has_fewer_lines_than_the_readme_says() {
    let lines = include_str!("../src/shards.rs").lines().map(str::trim);
    assert!(lines.filter(|line| !line.is_empty() && !line.starts_with("//")).count() < 40);
}
