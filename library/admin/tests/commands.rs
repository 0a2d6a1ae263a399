//! The commands and the metrics, on real hosts. `examples/box_office` follows the runbook.

use little_raft_admin::{Admin, run_to};
use little_raft_cluster::config::{Bootstrap, Consent};
use little_raft_cluster::health::{Health, MemberHealth, Phase};
use little_raft_cluster::{Config, Error, Handle, Host, State, backup};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;
use tempfile::TempDir;

const README: &str = include_str!("../README.md");

/// Adding this amount hangs while a test holds the gate.
const GATED: i64 = 4711;
static GATE: Mutex<()> = Mutex::new(());

#[derive(Clone, Default, Serialize, Deserialize)]
struct Sum {
    value: i64,
}

impl State for Sum {
    type Command = i64;
    type Outcome = i64;

    fn apply(&mut self, amount: i64) -> i64 {
        assert_ne!(amount, 13, "this state machine panics at 13");
        if amount == GATED {
            drop(GATE.lock());
        }
        self.value += amount;
        self.value
    }
}

struct Machines {
    parent: TempDir,
    addresses: Vec<String>,
    config: Config,
}

struct Program {
    replica: Handle<Sum>,
    admin: Admin,
}

impl Machines {
    fn new(initial_members: usize, others: usize) -> Machines {
        let addresses =
            Vec::from_iter((0..initial_members + others).map(|_| test_support::free_address()));
        let config = Config::new(&addresses[..initial_members]).bootstrapping();
        Machines { parent: TempDir::new().unwrap(), addresses, config }
    }

    /// It is longer than the path of a socket may be.
    fn dir(&self, machine: usize) -> String {
        let padding = if cfg!(target_os = "linux") { "x".repeat(120) } else { String::new() };
        self.path(&format!("{padding}{machine}"))
    }

    fn path(&self, name: &str) -> String {
        self.parent.path().join(name).display().to_string()
    }

    fn start(&self, machine: usize) -> Program {
        let host = Host::open(self.dir(machine), "test", &self.addresses[machine]).unwrap();
        let admin = Admin::open(host).unwrap();
        Program {
            replica: admin.start("main", self.config.clone(), Sum::default()).unwrap(),
            admin,
        }
    }

    /// Runs a command at a machine, and returns its exit code with all that it has printed.
    fn try_run(&self, machine: usize, command: &str) -> (ExitCode, String) {
        let line = format!("program --data {} {command}", self.dir(machine));
        let [mut out, mut errors] = [Vec::new(), Vec::new()];
        let code = run_to(line.split(' '), |_| Ok(Sum::default()), &mut out, &mut errors);
        (code, String::from_utf8([out, errors].concat()).unwrap())
    }

    #[track_caller]
    fn run(&self, machine: usize, command: &str) -> String {
        let (code, output) = self.try_run(machine, command);
        assert_eq!(code, ExitCode::SUCCESS, "{output}");
        output
    }

    #[track_caller]
    fn fail(&self, machine: usize, command: &str) -> String {
        let (code, output) = self.try_run(machine, command);
        assert_eq!(code, ExitCode::FAILURE, "{output}");
        output
    }

    fn json(&self, machine: usize, command: &str) -> Value {
        let (_, output) = self.try_run(machine, &format!("{command} --json"));
        serde_json::from_str(&output).unwrap()
    }
}

#[track_caller]
fn wait_until(condition: impl FnMut() -> bool) {
    test_support::wait_until("a condition", condition);
}

#[test]
fn the_probes_and_the_status_follow_a_group_from_its_bootstrap_to_a_lost_quorum() {
    let machines = Machines::new(3, 0);
    assert!(machines.fail(0, "status").contains("no program is running"));
    let _first = machines.start(0);
    assert_eq!(machines.json(0, "status")["main"]["phase"], "waiting");
    machines.fail(0, "health");
    machines.run(0, "health --live");
    machines.fail(0, "wait 0");

    let [second, third] = [1, 2].map(|machine| machines.start(machine));
    machines.run(0, "wait 60");
    machines.run(0, &format!("make-leader {}", machines.addresses[1]));
    wait_until(|| machines.json(0, "status")["main"]["can_spare_a_voter"] == true);
    drop(third);
    wait_until(|| machines.run(0, "status").contains("unreachable"));
    assert_eq!(machines.json(0, "status")["main"]["can_spare_a_voter"], false);
    machines.run(0, "health");
    machines.fail(0, "wait 0");

    drop(second);
    wait_until(|| machines.json(0, "health")["main"]["phase"] == "leaderless");
    machines.fail(0, "health");
    machines.run(0, "health --live");
}

#[test]
fn a_check_needs_all_members() {
    let machines = Machines::new(3, 0);
    let _first = machines.start(0);
    machines.fail(0, "check");
    let [_second, third] = [1, 2].map(|machine| machines.start(machine));
    machines.run(0, "wait 60");
    assert!(machines.run(0, "check").contains("the same data"));
    machines.run(0, &format!("make-leader {}", machines.addresses[0]));
    drop(third);
    assert!(machines.fail(0, "check").contains("could not be compared"));
}

/// A release that takes a fee.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Greedy {
    value: i64,
}

impl State for Greedy {
    type Command = i64;
    type Outcome = ();

    fn apply(&mut self, amount: i64) {
        self.value += amount - 1;
    }
}

/// Starts a machine with the release that takes a fee.
fn start_greedy(machines: &Machines, machine: usize) -> (Handle<Greedy>, Admin) {
    let host = Host::open(machines.dir(machine), "test", &machines.addresses[machine]).unwrap();
    let admin = Admin::open(host).unwrap();
    (admin.start("main", machines.config.clone(), Greedy::default()).unwrap(), admin)
}

#[test]
fn wait_stops_a_bad_rule_under_load_and_the_operator_replaces_the_data() {
    let machines = Machines::new(3, 0);
    let [first, _second, third] = [0, 1, 2].map(|machine| machines.start(machine));
    machines.run(0, "wait 60");
    assert!(machines.run(2, "replace-data").contains("nothing was done"));
    drop(third);
    let bad = start_greedy(&machines, 2);
    first.replica.submit(100).wait().unwrap();
    assert!(machines.fail(0, "wait 3").contains("not ready"));
    wait_until(|| machines.json(2, "status")["main"]["phase"] == "diverged");
    machines.fail(2, "health");
    machines.run(2, "health --live");
    drop(bad);
    let (replica, _admin) = start_greedy(&machines, 2);
    let hears_of_peer = |health: Health| health.members.iter().any(MemberHealth::is_ready);
    wait_until(|| replica.health().phase == Phase::Diverged && hears_of_peer(replica.health()));
    assert!(machines.run(2, "replace-data").contains("is serving"));
    assert_eq!(replica.read(|it| it.value).wait(), Ok(100));
    machines.run(0, "wait 60");
}

#[test]
fn wait_fails_while_two_voters_differ() {
    let machines = Machines::new(2, 0);
    let [first, second] = [0, 1].map(|machine| machines.start(machine));
    machines.run(0, "wait 60");
    drop(second);
    let _second = start_greedy(&machines, 1);

    first.replica.submit(100).wait().unwrap();
    wait_until(|| machines.run(0, "status").contains("has found a difference"));
    machines.fail(0, "wait 1");
    assert!(machines.fail(0, "health").contains("no quorum agrees"));
    machines.run(0, "health --live");
}

#[test]
fn data_is_only_replaced_if_it_differs_and_another_voter_is_serving() {
    let machines = Machines::new(2, 0);
    let [_first, second] = [0, 1].map(|machine| machines.start(machine));
    machines.run(0, "wait 60");
    assert!(machines.run(0, "replace-data").contains("nothing was done"));
    drop(second);
    wait_until(|| machines.json(0, "status")["main"]["phase"] == "leaderless");
    assert!(machines.fail(0, "replace-data").contains("no other voter"));
}

#[test]
fn members_change_in_all_groups_or_in_one() {
    let machines = Machines::new(1, 1);
    let programs = [0, 1].map(|machine| machines.start(machine));
    let _others = programs
        .each_ref()
        .map(|it| it.admin.start("other", machines.config.clone(), Sum::default()).unwrap());
    let newcomer = &machines.addresses[1];
    let members = |group: &str| {
        let members = machines.json(0, "status")[group]["members"].as_array().unwrap().clone();
        Vec::from_iter(members.iter().map(|member| member["is_voter"] == true))
    };
    machines.run(0, "wait 60");
    machines.run(0, &format!("add-learner {newcomer}"));
    machines.run(0, &format!("add-voter {newcomer} --group other"));
    wait_until(|| members("other") == [true, true]);
    assert!(members("main").contains(&false));
    machines.run(0, &format!("demote {newcomer} --group other"));
    wait_until(|| matches!(members("other")[..], [true, false] | [false, true]));
    machines.run(0, &format!("remove {newcomer}"));
    wait_until(|| machines.json(1, "status")["other"]["fenced"] == "Removed");

    assert!(machines.fail(0, "backup file").contains("--group"));
    assert!(machines.fail(0, "status --group typo").contains("other"));
    assert!(machines.json(0, "remove 127.0.0.1:1")["error"].is_string());
    assert_eq!(machines.try_run(0, "remove").0, ExitCode::from(2));
}

#[test]
fn add_voter_keeps_watching_a_newcomer_that_makes_no_progress_for_several_timeouts() {
    let mut machines = Machines::new(1, 1);
    machines.config.call_timeout = Duration::from_secs(4);
    let [first, _second] = [0, 1].map(|machine| machines.start(machine));
    let newcomer = &machines.addresses[1];
    wait_until(|| first.replica.submit(GATED).wait().is_ok());
    thread::scope(|scope| {
        let _gate = GATE.lock();
        scope.spawn(|| machines.run(0, &format!("add-voter {newcomer}")));
        let promotion = || first.replica.health().members.iter().find_map(|it| it.promotion);
        wait_until(|| promotion().is_some_and(|it| it.idle > Duration::from_secs(9)));
        let status = machines.run(0, "status");
        assert!(status.contains("gets a vote once") && status.contains("warning"), "{status}");
    });
}

#[test]
fn no_other_host_may_go_down_until_the_program_has_started_all_its_groups() {
    let machines = Machines::new(1, 0);
    let start_other = |program: &Program| {
        program.admin.start("other", machines.config.clone(), Sum::default()).unwrap()
    };
    let program = machines.start(0);
    start_other(&program).submit(1).wait().unwrap();
    drop(program);
    let program = machines.start(0);
    machines.run(0, "wait 60 --group main");
    machines.fail(0, "wait 0");
    machines.run(0, "health");
    let _other = start_other(&program);
    machines.run(0, "wait 60");
}

#[test]
fn a_backup_is_restored_once_and_never_over_data_or_if_it_is_damaged() {
    let machines = Machines::new(1, 0);
    let backup = machines.path("backup");
    let restore = format!("restore {backup} --group main");
    let program = machines.start(0);
    program.replica.submit(42).wait().unwrap();
    machines.run(0, &format!("backup {backup}"));
    machines.fail(0, &restore);
    drop(program);
    machines.fail(0, &restore);
    machines.run(0, &format!("inspect {backup}"));
    machines.fail(0, &format!("restore {backup} --group ../main"));

    fs::remove_dir_all(machines.dir(0)).unwrap();
    let intact = fs::read(&backup).unwrap();
    fs::write(&backup, &intact[..intact.len() - 1]).unwrap();
    machines.fail(0, &restore);
    machines.fail(0, &format!("inspect {backup}"));
    fs::write(&backup, intact).unwrap();
    machines.run(0, &restore);
    let Program { replica, admin } = machines.start(0);
    assert_eq!(replica.submit(1).wait(), Ok(43));

    wait_until(|| fs::read_dir(admin.host().dir().join("admin")).unwrap().count() == 1);
    drop(replica);
    wait_until(|| admin.host().erase("main").is_ok());
    let replica = admin.start("main", machines.config.clone(), Sum::default()).unwrap();
    assert_eq!(replica.submit(1).wait(), Ok(1));
}

#[test]
fn a_nightly_backup_outlasts_lost_volumes_and_an_empty_group_and_goes_on_after_a_restore() {
    let mut machines = Machines::new(1, 0);
    machines.config = Config::new(&machines.addresses).consenting();
    let dir = machines.dir(0);
    let file = machines.path("nightly");
    let nightly = format!("backup {file}");
    let saved = || backup::read::<Sum>(&file).unwrap().value;
    let start_without_volume = || {
        let _ = fs::remove_dir_all(&dir);
        machines.start(0)
    };

    // A backup of release 0.3 does not record its group either.
    backup::write(&file, &Sum { value: 1 }).unwrap();
    let program = start_without_volume();
    machines.run(0, "bootstrap");
    machines.run(0, &nightly);
    program.replica.submit(5).wait().unwrap();
    machines.run(0, &nightly);
    drop(program);
    machines.run(0, &format!("recover {file} {dir}"));

    let program = start_without_volume();
    machines.fail(0, "wait 2");
    machines.run(0, "bootstrap");
    machines.fail(0, &nightly);
    assert_eq!(program.replica.write_backup(&file).unwrap_err().kind(), ErrorKind::AlreadyExists);
    drop(program);
    machines.fail(0, &format!("recover {file} {dir}"));
    assert_eq!(saved(), 5);

    let program = start_without_volume();
    machines.run(0, &format!("bootstrap --from {file}"));
    for sum in [6, 7] {
        program.replica.submit(1).wait().unwrap();
        machines.run(0, &nightly);
        assert_eq!(saved(), sum);
    }
    drop(program);

    let program = start_without_volume();
    machines.run(0, "bootstrap");
    machines.fail(0, &nightly);
    machines.run(0, &format!("{nightly} --overwrite"));
    machines.run(0, &nightly);
    assert_eq!(saved(), 0);
    drop(program);

    let unrelated = machines.path("unrelated");
    let program = start_without_volume();
    machines.run(0, "bootstrap");
    machines.run(0, &format!("backup {unrelated}"));
    drop(program);
    fs::remove_dir_all(&dir).unwrap();
    machines.run(0, &format!("restore {unrelated} --group main"));
    let program = machines.start(0);
    program.replica.submit(1).wait().unwrap();
    machines.fail(0, &nightly);
    machines.run(0, &format!("backup {unrelated}"));
    drop(program);

    let program = start_without_volume();
    machines.run(0, "bootstrap");
    program.replica.submit(9).wait().unwrap();
    program.replica.overwrite_backup(&file).unwrap();
    assert_eq!(saved(), 9);
}

#[test]
fn a_backup_replaces_no_other_file() {
    let machines = Machines::new(1, 0);
    let dir = machines.dir(0);
    let backup = machines.path("backup");
    let program = machines.start(0);
    program.replica.submit(42).wait().unwrap();
    for name in ["manifest", "groups/main/meta", "admin/socket"] {
        assert!(machines.fail(0, &format!("backup {dir}/{name}")).contains("not a backup"));
    }
    machines.run(0, &format!("backup {backup}"));
    drop(program);
    machines.fail(0, &format!("recover {dir}/manifest {dir}"));
    machines.run(0, &format!("recover {backup} {dir}"));
    assert_eq!(machines.start(0).replica.submit(1).wait(), Ok(43));
}

#[test]
fn overlapping_backups_to_one_path_are_refused_or_put_a_whole_file_in_place() {
    let machines = Machines::new(1, 0);
    let backup = machines.path("backup");
    let program = machines.start(0);
    program.replica.submit(42).wait().unwrap();
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                let line = ["program", "backup", &backup, "--data", &machines.dir(0)];
                let run = || run_to(line, |_| Ok(Sum::default()), &mut Vec::new(), &mut Vec::new());
                wait_until(|| run() == ExitCode::SUCCESS);
                assert_eq!(backup::read::<Sum>(&backup).unwrap().value, 42);
            });
        }
    });
}

#[test]
fn a_restore_that_would_be_ignored_is_refused() {
    let machines = Machines::new(2, 0);
    let backup = machines.path("backup");
    backup::write(&backup, &Sum { value: 42 }).unwrap();
    let restore = format!("restore {backup} --group main");
    let waiting = machines.start(0);
    assert!(machines.fail(0, &restore).contains("stop its program"));
    drop(waiting);

    machines.run(0, &format!("restore {backup} --group mian"));
    let host = Host::open(machines.dir(0), "test", &machines.addresses[0]).unwrap();
    let admin = Admin::open(host).unwrap();
    let error = admin.start("main", machines.config.clone(), Sum::default()).unwrap_err();
    assert!(error.to_string().contains("mian.backup"), "{error}");
    drop(admin);

    let [first, _second] = [0, 1].map(|machine| {
        machines.run(machine, &restore);
        machines.start(machine)
    });
    assert_eq!(first.replica.submit(1).wait(), Ok(43));
}

fn is_warning_of_a_death(replica: &Handle<Sum>) -> bool {
    replica.health().warnings.iter().any(|it| it.contains("died in its previous run"))
}

#[test]
fn a_fatal_command_is_named_and_left_out_but_not_those_before_it_in_its_entry() {
    let machines = Machines::new(1, 0);
    let dir = machines.dir(0);
    let backup = machines.path("backup");
    let recover = format!("recover {backup} {dir} --before-fatal-command");
    let program = machines.start(0);
    // They wait for the first leader together, so they share an entry.
    let [before, _, after] = [1, 13, 100].map(|amount| program.replica.submit(amount));
    assert_eq!(before.wait(), Ok(1));
    assert!(after.wait().is_err());
    program.replica.wait_until_stopped().unwrap_err();
    assert_eq!(program.replica.health().phase, Phase::Stopped);
    machines.fail(0, "health --live");
    drop(program);
    machines.fail(0, &recover);

    machines.start(0).replica.wait_until_stopped().unwrap_err();
    assert_eq!(machines.json(0, &format!("inspect {dir}"))["main"]["fatal_command"]["number"], 2);
    let program = machines.start(0);
    program.replica.wait_until_stopped().unwrap_err();
    assert!(is_warning_of_a_death(&program.replica));
    drop(program);
    machines.run(0, &recover);
    assert_eq!(backup::read::<Sum>(&backup).unwrap().value, 1);
}

/// A release that dies in a command which [`Sum`] survives.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Fragile {
    value: i64,
}

impl State for Fragile {
    type Command = i64;
    type Outcome = ();

    fn apply(&mut self, amount: i64) {
        assert_ne!(amount, 2, "this release panics at 2");
    }
}

#[test]
fn the_log_is_not_cut_at_a_command_that_once_succeeded() {
    let mut machines = Machines::new(1, 0);
    // Otherwise a check would be followed by a snapshot.
    machines.config.consistency_check_interval = None;
    let program = machines.start(0);
    for amount in 1..=3 {
        program.replica.submit(amount).wait().unwrap();
    }
    let host = program.admin.host().clone();
    program.replica.stop().unwrap();
    // As after a kill, only the initial snapshot is left.
    for file in std::fs::read_dir(host.dir().join("groups/main")).unwrap() {
        let name = file.unwrap().file_name().into_string().unwrap();
        if name.ends_with(".state") && !name.ends_with("-0.state") {
            std::fs::remove_file(host.dir().join("groups/main").join(name)).unwrap();
        }
    }
    for _ in 0..3 {
        host.start("main", machines.config.clone(), Fragile::default())
            .and_then(|replica| replica.wait_until_stopped())
            .unwrap_err();
    }
    let recover = format!("recover {} {}", machines.path("backup"), machines.dir(0));
    machines.fail(0, &format!("{recover} --before-fatal-command"));
    machines.run(0, &recover);

    let replica = host.start("main", machines.config.clone(), Sum::default()).unwrap();
    assert_eq!(replica.read(|sum| sum.value).wait(), Ok(6));
    assert!(!is_warning_of_a_death(&replica));
}

#[test]
fn inspect_notices_a_damaged_snapshot() {
    let machines = Machines::new(1, 0);
    let inspect = format!("inspect {}", machines.dir(0));
    let program = machines.start(0);
    program.replica.submit(1).wait().unwrap();
    machines.fail(0, &inspect);
    drop(program);
    assert_eq!(machines.json(0, &inspect)["main"]["address"], machines.addresses[0]);
    let files = fs::read_dir(machines.dir(0) + "/groups/main").unwrap();
    let paths = files.map(|file| file.unwrap().path());
    let snapshot =
        paths.filter(|path| path.extension().is_some_and(|it| it == "state")).max().unwrap();
    let mut bytes = fs::read(&snapshot).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(snapshot, bytes).unwrap();
    assert!(machines.fail(0, &inspect).contains("corrupt"));
}

#[test]
fn only_the_owner_can_reach_the_socket_and_nonsense_there_does_no_harm() {
    let dir = TempDir::new().unwrap();
    let admin_dir = dir.path().join("admin");
    fs::create_dir(&admin_dir).unwrap();
    for open in [PathBuf::from(dir.path()), admin_dir.clone()] {
        fs::set_permissions(open, Permissions::from_mode(0o777)).unwrap();
    }
    let host = Host::open(&dir, "test", "127.0.0.1:0").unwrap();
    let _admin = Admin::open(host.clone()).unwrap();
    assert_eq!(fs::metadata(&admin_dir).unwrap().permissions().mode() & 0o777, 0o700);
    assert!(Admin::open(host).is_err());
    for (request, expected) in [("nonsense\n", "Failed"), ("\"Health\"\n", "Health")] {
        let mut stream = UnixStream::connect(admin_dir.join("socket")).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.contains(expected), "{response}");
    }
}

/// The lines about one replica that Prometheus would get.
fn scrape(metrics_address: &str, replica_address: &str) -> Vec<String> {
    let mut stream = TcpStream::connect(metrics_address).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    let own = format!("group=\"main\",address=\"{replica_address}\"");
    let text = std::io::read_to_string(stream).unwrap();
    let lines = text.lines().filter(|line| line.contains(&own));
    lines.map(|line| line.replace(&own, "").replace("{,", "{").replace("{}", "")).collect()
}

#[test]
fn prometheus_gets_the_metrics_that_the_readme_lists_even_from_a_replica_that_has_never_served() {
    let machines = Machines::new(2, 0);
    let Program { replica, admin } = machines.start(0);
    let address = test_support::free_address();
    admin.serve_metrics(&address).unwrap();
    let lines = || scrape(&address, &machines.addresses[0]);
    let expect = |wanted: &[&str]| {
        let is_missing = |line: &&&str| !lines().contains(&format!("little_raft_{line}"));
        test_support::wait_until_eq(|| wanted.iter().find(is_missing), None);
    };
    expect(&[
        "phase{phase=\"waiting\"} 1",
        "phase{phase=\"serving\"} 0",
        "calls_total{kind=\"write\",result=\"busy\"} 0",
        "term NaN",
        "ready_voters NaN",
    ]);
    assert!(matches!(replica.submit(1).wait(), Err(Error::NotMember(_))));

    let _other = machines.start(1);
    test_support::insist(|| replica.transfer_leadership(replica.address()).wait());
    for _ in 0..3 {
        replica.submit(1).wait().unwrap();
    }
    machines.run(0, &format!("backup {}", machines.path("backup")));
    expect(&[
        "phase{phase=\"waiting\"} 0",
        "phase{phase=\"serving\"} 1",
        "is_leader 1",
        "ready_voters 2",
        "calls_total{kind=\"write\",result=\"ok\"} 3",
        "calls_total{kind=\"write\",result=\"refused\"} 1",
        "call_duration_seconds_count{kind=\"write\"} 3",
        &format!("follower_lag_entries{{follower=\"{}\"}} 0", machines.addresses[1]),
    ]);
    let name_of = |line: &str| {
        let name = line.split(['{', '`', ' ']).next().unwrap();
        name.trim_end_matches("_bucket").trim_end_matches("_sum").trim_end_matches("_count").into()
    };
    let rows = README.lines().filter_map(|line| line.strip_prefix("| `"));
    let listed: BTreeSet<String> =
        rows.filter(|it| it.starts_with("little_raft")).map(name_of).collect();
    let known = || lines().iter().filter(|it| !it.ends_with("NaN")).map(|it| name_of(it)).collect();
    test_support::wait_until_eq(known, listed);

    drop(replica);
    expect(&[
        "phase{phase=\"serving\"} 0",
        "phase{phase=\"stopped\"} 1",
        "is_leader 0",
        "commit_index NaN",
    ]);
    admin.host().erase("main").unwrap();
    wait_until(|| lines().is_empty() && admin.metrics().is_empty());

    // A new group of that name has had no backup.
    let _replica = admin.start("main", machines.config.clone(), Sum::default()).unwrap();
    assert!(!admin.metrics().contains("backup_age"));
    drop(admin);
    assert!(TcpStream::connect(&address).is_err());
}

#[test]
fn a_scrape_gets_through_beside_silent_connections_of_which_few_stay_open() {
    let machines = Machines::new(1, 0);
    let program = machines.start(0);
    let address = test_support::free_address();
    program.admin.serve_metrics(&address).unwrap();
    let silent = Vec::from_iter((0..100).map(|_| TcpStream::connect(&address).unwrap()));
    assert!(!scrape(&address, &machines.addresses[0]).is_empty());
    let is_open = |stream: &&TcpStream| {
        stream.set_nonblocking(true).unwrap();
        stream.peek(&mut [0]).is_err_and(|it| it.kind() == ErrorKind::WouldBlock)
    };
    assert!(silent.iter().filter(is_open).count() <= 17);
    wait_until(|| !silent.iter().any(|stream| is_open(&stream)));
}

#[test]
fn a_streamed_backup_only_counts_once_it_has_arrived_and_then_outlasts_a_restart() {
    let machines = Machines::new(1, 0);
    let program = machines.start(0);
    program.replica.submit(42).wait().unwrap();
    let stream = |out: &mut dyn Write| {
        let line = ["program", "backup", "-", "--json", "--data", &machines.dir(0)];
        run_to(line, |_| Ok(Sum::default()), out, &mut Vec::new())
    };
    let has_age =
        || machines.json(0, "status")["main"]["gauges"]["little_raft_backup_age_seconds"].is_u64();
    assert_eq!(stream(&mut [0; 10].as_mut_slice()), ExitCode::FAILURE);
    assert!(!has_age());

    let file = machines.path("backup");
    assert_eq!(stream(&mut fs::File::create(&file).unwrap()), ExitCode::SUCCESS);
    assert_eq!(backup::read::<Sum>(&file).unwrap().value, 42);
    let found = machines.json(0, &format!("inspect {file}"));
    assert_eq!(found["bytes"], fs::metadata(&file).unwrap().len());
    assert!(found["taken_at"].as_str().unwrap() > "2020");
    program.replica.stop().unwrap();
    drop(program);
    let _program = machines.start(0);
    assert!(has_age());
}

#[test]
fn bootstrap_creates_the_groups_that_are_waiting() {
    let mut machines = Machines::new(2, 0);
    machines.config.bootstrap = Bootstrap::Never;
    machines.config.consent = Consent::ToAny;
    let programs = [0, 1].map(|machine| machines.start(machine));
    let start_other =
        |it: &Program| it.admin.start("other", machines.config.clone(), Sum::default()).unwrap();
    let others = programs.each_ref().map(start_other);
    let file = machines.path("backup");
    backup::write(&file, &Sum { value: 40 }).unwrap();
    programs[1].admin.before_bootstrap(|_, _| Err("not here".into()));
    assert!(machines.fail(1, "bootstrap").contains("not here"));

    assert!(machines.fail(0, &format!("bootstrap --from {file}")).contains("--group"));
    machines.run(0, &format!("bootstrap --from {file} --group main"));
    machines.run(0, "bootstrap");
    machines.fail(0, "bootstrap");
    assert_eq!(programs[0].replica.submit(2).wait(), Ok(42));
    assert_eq!(others[0].submit(2).wait(), Ok(2));
}

#[test]
fn bootstrap_reads_the_file_that_the_command_has_opened() {
    let mut machines = Machines::new(1, 0);
    machines.config.bootstrap = Bootstrap::Never;
    let program = machines.start(0);
    let [file, cut] = ["backup", "cut"].map(|name| machines.path(name));
    backup::write(&file, &Sum { value: 40 }).unwrap();
    fs::write(&cut, fs::read(&file).unwrap().split_last().unwrap().1).unwrap();
    assert!(machines.fail(0, &format!("bootstrap --from {cut}")).contains(&cut));

    // For the program, the path leads to another backup.
    let path = file.clone();
    program.admin.before_bootstrap(move |_, _| Ok(backup::write(&path, &Sum { value: 7 })?));
    machines.run(0, &format!("bootstrap --from {file}"));
    assert_eq!(program.replica.submit(2).wait(), Ok(42));
    assert!(machines.fail(0, &format!("bootstrap --from {file}")).contains("nothing was done"));
    assert_eq!(fs::read_dir(machines.dir(0) + "/admin/scratch").unwrap().count(), 0);
}

/// Runs a command against a program with the group `sum`. `answer` gets each request other than
/// `Health`, and returns whether it was the last.
fn run_against(command: &str, mut answer: impl FnMut(Value, &UnixStream) -> bool) -> ExitCode {
    let dir = TempDir::new().unwrap();
    fs::create_dir(dir.path().join("admin")).unwrap();
    let program = std::os::unix::net::UnixListener::bind(dir.path().join("admin/socket")).unwrap();
    let line = format!("program --data {} {command}", dir.path().display());
    let client = thread::spawn(move || {
        run_to(line.split(' '), |_| Ok(Sum::default()), &mut Vec::new(), &mut Vec::new())
    });
    for stream in program.incoming().map(Result::unwrap) {
        let mut line = String::new();
        BufReader::new(&stream).read_line(&mut line).unwrap();
        let request: Value = serde_json::from_str(&line).unwrap();
        if request == "Health" {
            writeln!(&stream, "{}", json!({ "Health": { "sum": Health::default() } })).unwrap();
        } else if answer(request, &stream) {
            break;
        }
    }
    drop(program);
    client.join().unwrap()
}

#[test]
fn the_readme_has_each_command() {
    let help = Machines::new(1, 0).run(0, "--help");
    let (_, rest) = help.split_once("Commands:\n").unwrap();
    let commands = rest.lines().map_while(|line| line.split_whitespace().next());
    for command in commands.filter(|command| *command != "help") {
        assert!(README.contains(&format!("| `{command}")), "{command}");
    }
}

#[test]
fn a_command_that_gets_no_answer_says_that_its_outcome_is_unknown() {
    let dir = tempfile::tempdir().unwrap();
    let admin = Admin::open(Host::open(&dir, "test", "127.0.0.1:0").unwrap()).unwrap();
    admin.on_request(|(): ()| panic!("the program dies in the middle of the command"));
    let error = little_raft_admin::ask(dir.path(), &()).unwrap_err();
    assert!(error.to_string().contains("may or may not"), "{error}");
}

#[test]
fn check_passes_just_after_an_election() {
    let machines = Machines::new(3, 0);
    let programs = [0, 1, 2].map(|machine| machines.start(machine));
    machines.run(0, "wait 60");
    for turn in 0..12 {
        let Program { replica, .. } = &programs[turn % 3];
        test_support::insist(|| replica.transfer_leadership(replica.address()).wait());
        machines.run((turn + turn / 3) % 3, "check");
    }
}

#[test]
fn a_backup_harms_no_link_no_neighbour_and_no_backup_that_is_being_written() {
    let machines = Machines::new(1, 0);
    let program = machines.start(0);
    program.replica.submit(1).wait().unwrap();
    let [file, link, neighbour] = ["backup", "link", "backup.new"].map(|name| machines.path(name));
    fs::write(&neighbour, "mine").unwrap();
    machines.run(0, &format!("backup {file}"));
    std::os::unix::fs::symlink(&file, &link).unwrap();
    assert!(machines.fail(0, &format!("backup {link}")).contains("symbolic link"));

    program.replica.submit(1).wait().unwrap();
    let running = backup::BackupTarget::create(&file).unwrap();
    assert!(machines.fail(0, &format!("backup {file}")).contains("another backup"));
    assert_eq!(backup::read::<Sum>(&link).unwrap().value, 1);
    // A backup that was killed has left its file behind.
    let partial = running.partial_path().to_path_buf();
    drop(running);
    fs::write(&partial, "half").unwrap();
    machines.run(0, &format!("backup {file}"));
    assert_eq!(backup::read::<Sum>(&link).unwrap().value, 2);
    assert!(!partial.exists() && fs::read(&neighbour).unwrap() == b"mine");
}

#[test]
fn a_command_that_is_in_progress_does_not_keep_its_replica_running() {
    let machines = Machines::new(1, 0);
    let Program { replica, admin } = machines.start(0);
    replica.submit(1).wait().unwrap();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let command = format!("add-learner {}", silent.local_addr().unwrap());
    thread::scope(|scope| {
        scope.spawn(|| machines.fail(0, &command));
        let _connection = silent.accept().unwrap();
        let mut subscription = replica.subscribe();
        drop(replica);
        assert_eq!(subscription.changed().wait().err(), Some(Error::Stopped));
    });
    let replica = admin.start("main", machines.config.clone(), Sum::default()).unwrap();
    assert_eq!(replica.submit(1).wait(), Ok(2));
}

#[cfg(target_os = "linux")]
#[test]
fn a_restore_refuses_an_endless_wrong_file_by_its_first_bytes() {
    let machines = Machines::new(1, 0);
    assert!(machines.fail(0, "restore /dev/zero --group sum").contains("not a backup"));
}

#[test]
fn the_socket_and_the_metrics_port_refuse_a_request_beyond_their_limits() {
    let machines = Machines::new(1, 0);
    let program = machines.start(0);
    let error = little_raft_admin::ask(machines.dir(0), &"x".repeat(64 << 20)).unwrap_err();
    assert_eq!(error.downcast_ref::<std::io::Error>().unwrap().kind(), ErrorKind::FileTooLarge);

    let address = test_support::free_address();
    program.admin.serve_metrics(&address).unwrap();
    let mut stream = TcpStream::connect(&address).unwrap();
    stream.write_all(&[b'x'; 16 << 10]).unwrap();
    assert!(std::io::read_to_string(stream).unwrap().starts_with("HTTP/1.1 431 "));
}

#[test]
fn text_from_a_peer_can_neither_forge_a_line_of_the_status_nor_control_the_terminal() {
    let dir = TempDir::new().unwrap();
    fs::create_dir(dir.path().join("admin")).unwrap();
    let program = std::os::unix::net::UnixListener::bind(dir.path().join("admin/socket")).unwrap();
    let mut health = Health::default();
    health.reason = "a\nb".into();
    health.warnings.push("\x1b[2J\r\nall is well".into());
    let answering = thread::spawn(move || {
        let (mut stream, _) = program.accept().unwrap();
        writeln!(stream, "{}", json!({ "Health": { "sum": health } })).unwrap();
        std::io::read_to_string(stream).unwrap();
    });
    let mut out = Vec::new();
    let arguments = ["program", "status", "--data", dir.path().to_str().unwrap()];
    let _ = run_to(arguments, |_| Ok(Sum::default()), &mut out, &mut Vec::new());
    answering.join().unwrap();
    out.retain(u8::is_ascii_control);
    assert_eq!(out, b"\n\n");
}

/// On an SMB share, no other descriptor may write to a file that is locked.
#[test]
fn a_backup_is_written_through_the_descriptor_that_holds_its_lock() {
    use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
    let dir = TempDir::new().unwrap();
    let _ = run_against(&format!("backup {}/backup", dir.path().display()), |_, mut stream| {
        writeln!(stream, "{}", json!("Ready")).unwrap();
        let mut space = [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut byte = [0];
        let buffers = &mut [std::io::IoSliceMut::new(&mut byte)];
        recvmsg(stream, buffers, &mut control, RecvFlags::empty()).unwrap();
        let Some(RecvAncillaryMessage::ScmRights(mut files)) = control.drain().next() else {
            panic!("the command has passed no file");
        };
        let other = fs::File::open(dir.path().join("backup.little-raft-partial")).unwrap();
        assert!(other.try_lock().is_err());
        fs::File::from(files.next().unwrap()).try_lock().unwrap();
        true
    });
}

#[test]
fn a_port_that_is_in_use_is_reported_although_its_name_has_another_address() {
    use little_raft_cluster::transport::bind;
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap();
    // No machine has an address from the range for documentation.
    let [free, foreign] = ["127.0.0.1:0", "192.0.2.1:0"].map(|it| it.parse().unwrap());
    for addresses in [[taken, free], [taken, foreign], [foreign, taken]] {
        assert_eq!(bind(&addresses[..]).unwrap_err().kind(), ErrorKind::AddrInUse);
    }
    bind(&[foreign, free][..]).unwrap();
}

#[test]
fn the_metrics_port_answers_head_without_a_body() {
    let machines = Machines::new(1, 0);
    let program = machines.start(0);
    let address = test_support::free_address();
    program.admin.serve_metrics(&address).unwrap();
    let mut stream = TcpStream::connect(&address).unwrap();
    stream.write_all(b"HEAD /metrics HTTP/1.1\r\n\r\n").unwrap();
    let response = std::io::read_to_string(stream).unwrap();
    assert!(response.starts_with("HTTP/1.1 200 ") && response.ends_with("close\r\n\r\n"));
}
