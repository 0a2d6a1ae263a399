//! Customers book over HTTP while servers are killed and upgraded. Everybody who was told that they
//! have a seat must have it, and nobody else may.

#![cfg(unix)]

mod version_1;

use bookings::{Booking, Confirmation, Event};
use jiff::{SignedDuration, Timestamp};
use little_raft_methods::cli;
use rust_decimal::dec;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};
use std::{env, fs, thread};
use tempfile::TempDir;
use test_support::{Process, free_address, insist, wait_until};
use tokio::runtime::Runtime;
use uuid::Uuid;

const SERVERS: usize = 3;
const CUSTOMERS: usize = 6;
const ROWS: u16 = 100;
const SEATS: u16 = 100;
/// How many more seats must be sold after each fault.
const PROGRESS: usize = 20;

/// This is not a real test. It is a server with the first version of the program, which the test
/// below runs as a separate process.
#[test]
fn server_with_version_1() {
    let Ok(arguments) = env::var("SERVER") else { return };
    let _ = cli::main::<version_1::Bookings>(
        ["bookings"].into_iter().chain(arguments.split(' ')),
        |node| {
            let address = env::var("HTTP")?;
            Ok(Runtime::new()?.block_on(version_1::web::serve(node.client(), &address))?)
        },
    );
}

struct Servers {
    directory: TempDir,
    /// Where the nodes talk to each other.
    nodes: Vec<String>,
    /// Where they answer customers.
    http: Vec<String>,
    processes: BTreeMap<usize, Process>,
    webhook: Option<String>,
    /// The option that says how they become members.
    membership_flag: &'static str,
}

impl Servers {
    fn new(count: usize) -> Servers {
        Servers {
            directory: tempfile::tempdir().unwrap(),
            nodes: (0..count).map(|_| free_address()).collect(),
            http: (0..count).map(|_| free_address()).collect(),
            processes: BTreeMap::new(),
            webhook: None,
            membership_flag: "--bootstrap",
        }
    }

    /// Adds an event, as soon as the servers run.
    fn add_concert(&self) -> Uuid {
        let event = Uuid::new_v4();
        let concert = Event {
            name: "Concert".into(),
            begins: (Timestamp::now() + SignedDuration::from_hours(24)).into(),
            price: dec!(12.50),
            rows: ROWS,
            seats: SEATS,
        };
        let url = format!("http://{}/events/{event}", self.http[0]);
        insist(|| ureq::put(&url).send_json(&concert));
        event
    }

    /// Gives a command to a server, and returns whether it has succeeded.
    fn administer(&self, index: usize, arguments: &[&str]) -> bool {
        let mut command = Command::new(env!("CARGO_BIN_EXE_bookings"));
        command.env("RAFT_DATA", self.directory.path().join(index.to_string()));
        command.args(arguments).status().unwrap().success()
    }

    fn repeat(&self, index: usize, arguments: &[&str]) {
        wait_until(&arguments.join(" "), || self.administer(index, arguments));
    }

    fn signal(&self, index: usize, signal: &str) {
        self.processes[&index].signal(signal);
    }

    fn start(&mut self, index: usize, version: u32) {
        let directory: PathBuf = self.directory.path().join(index.to_string());
        let arguments = format!(
            "run {} --address {} --data {} --seeds {}",
            self.membership_flag,
            self.nodes[index],
            directory.display(),
            self.nodes.join(",")
        );
        let mut command = if version == 1 {
            let mut command = Command::new(env::current_exe().unwrap());
            command.args(["server_with_version_1", "--exact", "--nocapture"]);
            command.env("SERVER", arguments);
            command
        } else {
            let mut command = Command::new(env!("CARGO_BIN_EXE_bookings"));
            command.args(arguments.split(' '));
            command
        };
        command.envs(self.webhook.iter().map(|url| ("WEBHOOK", format!("{url}/{index}"))));
        let process = Process::spawn(command.env("HTTP", &self.http[index]));
        self.processes.insert(index, process);
    }

    /// Kills a server without warning.
    fn kill(&mut self, index: usize) {
        self.processes.remove(&index).unwrap();
    }
}

/// Sends a request to each server in turn until one responds, always with the same key. Returns
/// whether the request was granted, and the response.
fn ask(servers: &[String], path: &str, body: &Value) -> (bool, String) {
    let key = Uuid::new_v4().to_string();
    let agent = ureq::Agent::config_builder()
        .http_status_as_error(false)
        .timeout_global(Some(Duration::from_secs(3)))
        .build()
        .new_agent();
    let mut servers = servers.iter().cycle();
    test_support::wait_for(path, || {
        let url = format!("http://{}{path}", servers.next()?);
        let mut answer = agent.post(url).header("Idempotency-Key", &key).send_json(body).ok()?;
        let text = answer.body_mut().read_to_string().ok()?;
        let status = answer.status().as_u16();
        assert!([200, 409, 503].contains(&status), "{path}: {text}");
        (status != 503).then_some((status == 200, text))
    })
}

/// Books seats until it is told to stop, and returns the ones that it paid for.
fn book(
    servers: &[String], event: Uuid, customer: usize, stop: &AtomicBool, sold: &AtomicUsize,
) -> Vec<(u16, u16)> {
    let name = customer.to_string();
    let mut paid = Vec::new();
    for row in 1..=ROWS {
        for number in 1..=SEATS {
            if stop.load(Ordering::Relaxed) {
                return paid;
            }
            let seat = format!("/events/{event}/{row}/{number}");
            let (is_held, _) = ask(servers, &format!("{seat}/hold"), &json!({ "customer": name }));
            // All customers want the same seats.
            if !is_held {
                continue;
            }
            let payment = json!({ "customer": name, "amount": "12.50" });
            let (is_paid, answer) = ask(servers, &format!("{seat}/pay"), &payment);
            assert!(is_paid, "customer {name} holds {seat}, and cannot pay: {answer}");
            paid.push((row, number));
            sold.fetch_add(1, Ordering::Relaxed);
        }
    }
    panic!("the hall is too small for this test")
}

#[test]
fn every_seat_is_sold_once_while_servers_are_killed_and_upgraded() {
    let mut servers = Servers::new(SERVERS);
    for index in 0..SERVERS {
        servers.start(index, 1);
    }
    let http = servers.http.clone();
    let event = servers.add_concert();
    let url = |server: &str| format!("http://{server}/events/{event}");

    let stop = AtomicBool::new(false);
    let sold = AtomicUsize::new(0);
    let mut expected = BTreeMap::new();
    thread::scope(|scope| {
        let mut customers = Vec::new();
        for customer in 0..CUSTOMERS {
            let mut http = http.clone();
            http.rotate_left(customer % SERVERS);
            let stop = &stop;
            let sold = &sold;
            customers.push(scope.spawn(move || book(&http, event, customer, stop, sold)));
        }
        let sell_more = || {
            let enough = sold.load(Ordering::Relaxed) + PROGRESS;
            let began = Instant::now();
            while sold.load(Ordering::Relaxed) < enough && began.elapsed() < Duration::from_secs(60)
            {
                thread::sleep(Duration::from_millis(5));
            }
            sold.load(Ordering::Relaxed) >= enough
        };
        let mut is_selling = sell_more();
        // The second time, each server comes back with the new version.
        for version in [1, 2] {
            for index in 0..SERVERS {
                servers.kill(index);
                is_selling &= sell_more();
                servers.start(index, version);
                is_selling &= sell_more();
            }
        }
        stop.store(true, Ordering::Relaxed);
        for (customer, thread) in customers.into_iter().enumerate() {
            for seat in thread.join().unwrap() {
                let other = expected.insert(seat, customer.to_string());
                assert_eq!(other, None, "seat {seat:?} was sold to {customer} as well");
            }
        }
        assert!(is_selling, "no seats were sold for a minute");
    });

    for server in &http {
        let bookings = ureq::get(format!("{}/bookings", url(server))).call().unwrap();
        let bookings: Vec<(u16, u16, Booking)> = bookings.into_body().read_json().unwrap();
        let mut found = BTreeMap::new();
        for (row, number, booking) in bookings {
            let Booking::Paid { customer, .. } = booking else {
                panic!("({row}, {number}) is {booking:?}, but everybody who holds a seat has paid")
            };
            found.insert((row, number), customer);
        }
        assert_eq!(found, expected, "what {server} says");
    }
}

/// An operator's commands and mistakes, from a new cluster to a lost disk and a restore.
#[test]
fn a_cluster_waits_for_its_bootstrap_heals_a_lost_disk_and_is_restored() {
    let mut servers = Servers::new(SERVERS);
    servers.membership_flag = "--auto-join";
    let backup = servers.directory.path().join("backup").display().to_string();
    let start_empty = |servers: &mut Servers, index: usize| {
        let _ = fs::remove_dir_all(servers.directory.path().join(index.to_string()));
        servers.start(index, 2);
        servers.repeat(index, &["health", "--live"]);
    };
    (0..SERVERS).for_each(|index| start_empty(&mut servers, index));
    assert!(!servers.administer(0, &["health"]));
    assert!(servers.administer(0, &["bootstrap"]));
    assert!(!servers.administer(0, &["bootstrap"]));
    let event = servers.add_concert();

    servers.kill(0);
    start_empty(&mut servers, 0);
    servers.repeat(0, &["backup", &backup]);
    assert!(servers.administer(0, &["try-migration", &backup]));

    (0..SERVERS).for_each(|index| servers.kill(index));
    (0..2).for_each(|index| start_empty(&mut servers, index));
    // A seed is missing. If this offer stood, its start would create an empty cluster, or at least
    // keep the restore from going ahead.
    assert!(!servers.administer(1, &["bootstrap"]));
    start_empty(&mut servers, 2);
    let cut_short = format!("{backup}.cut");
    let bytes = fs::read(&backup).unwrap();
    fs::write(&cut_short, &bytes[..bytes.len() - 20]).unwrap();
    for wrong in ["missing", &cut_short] {
        assert!(!servers.administer(1, &["bootstrap", "--from", wrong]));
    }
    assert!(!servers.administer(1, &["health"]));
    assert!(servers.administer(1, &["bootstrap", "--from", &backup]));
    assert!(!servers.administer(1, &["bootstrap", "--from", &backup]));
    assert!(servers.administer(1, &["wait", "60"]));

    // The cluster no longer needs the file, and a member without its disk creates no second one.
    fs::write(&backup, "overwritten").unwrap();
    (0..SERVERS).for_each(|index| servers.kill(index));
    (1..SERVERS).for_each(|index| servers.start(index, 2));
    start_empty(&mut servers, 0);
    assert!(!servers.administer(0, &["bootstrap"]));
    servers.repeat(2, &["version"]);
    let hold = format!("/events/{event}/1/1/hold");
    let (is_held, answer) = ask(&servers.http[2..], &hold, &json!({ "customer": "Ann" }));
    assert!(is_held, "{answer}");
}

/// A request that is already in progress when the server is told to stop still gets its response.
#[test]
fn a_server_answers_before_it_stops() {
    let mut servers = Servers::new(1);
    servers.start(0, 2);
    let address = servers.http[0].clone();
    insist(|| ureq::get(format!("http://{address}/events")).call());

    let body = r#"{"name": "Concert", "begins": "2040-06-01T20:00:00Z", "price": "1", "rows": 1, "seats": 1}"#;
    let mut connection = TcpStream::connect(&address).unwrap();
    write!(
        connection,
        "PUT /events/{} HTTP/1.1\r\nHost: {address}\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\nExpect: 100-continue\r\n\r\n",
        Uuid::new_v4(),
        body.len()
    )
    .unwrap();
    // The server has read the request, and waits for the rest.
    let mut answer = BufReader::new(connection.try_clone().unwrap());
    let mut line = String::new();
    answer.read_line(&mut line).unwrap();
    assert!(line.contains("100"), "{line}");
    answer.read_line(&mut line).unwrap();

    servers.signal(0, "-TERM");
    let mut process = servers.processes.remove(&0).unwrap();
    wait_until("the port to close", || TcpStream::connect(&address).is_err());
    connection.write_all(body.as_bytes()).unwrap();
    line.clear();
    answer.read_line(&mut line).unwrap();
    assert!(line.contains("200"), "{line}");
    assert!(process.wait().unwrap().success());
}

/// A webhook request that we have not responded to yet.
struct Delivery {
    /// The server that sent it.
    index: usize,
    token: usize,
    /// The number of the seat.
    number: u16,
    connection: TcpStream,
}

impl Delivery {
    fn read(connection: TcpStream) -> Option<Delivery> {
        let mut from = BufReader::new(&connection);
        let lines = from.by_ref().lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let number_after = |name: &str| {
            let rest = head
                .iter()
                .find_map(|line| Some(line.to_lowercase().strip_prefix(name)?.to_string()));
            rest?.split(' ').next()?.parse::<usize>().ok()
        };
        let body = from.take(number_after("content-length: ")? as u64);
        let Confirmation { seat: (_, _, number), .. } = serde_json::from_reader(body).ok()?;
        let index = number_after("post /")?;
        Some(Delivery { index, token: number_after("fencing-token: ")?, number, connection })
    }

    fn respond(mut self, status: u16) {
        let head = "Content-Length: 0\r\nConnection: close";
        let _ = write!(self.connection, "HTTP/1.1 {status} Status\r\n{head}\r\n\r\n");
    }
}

/// Receives the confirmations, and fences off deposed leaders.
struct Webhook {
    deliveries: Receiver<Delivery>,
    greatest_token: usize,
    /// The server that has used each token.
    senders: BTreeMap<usize, usize>,
    confirmed: BTreeSet<u16>,
    fenced: usize,
}

impl Webhook {
    fn next(&mut self) -> Delivery {
        let delivery = self.deliveries.recv_timeout(Duration::from_secs(60)).expect("a delivery");
        let sender = *self.senders.entry(delivery.token).or_insert(delivery.index);
        assert_eq!(sender, delivery.index, "two servers have sent in one term");
        delivery
    }

    fn serve_until(&mut self, is_done: impl Fn(&Webhook) -> bool) {
        while !is_done(self) {
            let delivery = self.next();
            if delivery.token < self.greatest_token {
                self.fenced += 1;
                delivery.respond(409);
            } else {
                self.greatest_token = delivery.token;
                self.confirmed.insert(delivery.number);
                delivery.respond(200);
            }
        }
    }

    /// Fails one delivery, so that the leader claims all the paid seats at once. Returns its first
    /// request after that.
    fn hold_leader(&mut self) -> Delivery {
        self.next().respond(500);
        self.next()
    }
}

#[test]
fn each_paid_seat_is_confirmed_and_a_deposed_leader_is_fenced_off() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut servers = Servers::new(SERVERS);
    servers.webhook = Some(format!("http://{}", listener.local_addr().unwrap()));
    let (sender, deliveries) = mpsc::channel();
    thread::spawn(move || {
        let mut deliveries = listener.incoming().flatten().filter_map(Delivery::read);
        deliveries.try_for_each(|delivery| sender.send(delivery)).is_ok()
    });
    let senders = BTreeMap::new();
    let confirmed = BTreeSet::new();
    let mut webhook = Webhook { deliveries, greatest_token: 0, senders, confirmed, fenced: 0 };
    for index in 0..SERVERS {
        servers.start(index, 2);
    }
    let event = servers.add_concert();
    let http = servers.http.clone();
    let buy = |numbers: std::ops::Range<u16>| {
        for number in numbers {
            let order = json!({ "customer": "Ann", "amount": "12.50" });
            for step in ["hold", "pay"] {
                let (is_granted, _) =
                    ask(&http, &format!("/events/{event}/1/{number}/{step}"), &order);
                assert!(is_granted);
            }
        }
    };

    // We pause the leader between two confirmations, and resume it after its successor has sent
    // them.
    buy(1..6);
    let held = webhook.hold_leader();
    let paused = held.index;
    servers.signal(paused, "-STOP");
    webhook.serve_until(|webhook| webhook.confirmed.len() == 5);
    held.respond(200);
    servers.signal(paused, "-CONT");
    webhook.serve_until(|webhook| webhook.fenced > 0);

    // The leader is killed before it learns that a confirmation has arrived.
    buy(6..11);
    let held = webhook.hold_leader();
    servers.kill(held.index);
    webhook.serve_until(|webhook| webhook.confirmed == (1..11).collect());
    assert!(webhook.senders.len() >= 3, "{:?}", webhook.senders);
}

#[test]
fn idle_connections_are_limited_and_make_way_for_customers() {
    let mut servers = Servers::new(1);
    servers.start(0, 2);
    servers.add_concert();
    let idle: Vec<_> = (0..450).map(|_| TcpStream::connect(&servers.http[0]).unwrap()).collect();
    // The server is at its limit, so it can only take this request once it has closed one of them.
    servers.add_concert();
    let is_closed = |connection: &TcpStream| {
        connection.set_nonblocking(true).unwrap();
        connection.peek(&mut [0]).is_ok()
    };
    assert!(idle.iter().any(is_closed));
}

#[test]
fn an_amount_with_too_many_digits_is_refused() {
    let mut servers = Servers::new(1);
    servers.start(0, 2);
    let url = format!("http://{}/events/{}/1/1/pay", servers.http[0], servers.add_concert());
    let result =
        ureq::post(url).send_json(json!({ "customer": "Ann", "amount": format!("{:.30}", 12.5) }));
    assert!(matches!(result, Err(ureq::Error::StatusCode(422))), "{result:?}");
}

/// A command that runs a program in these new namespaces, unless this machine forbids that.
fn unshare(options: &[&str]) -> Option<Command> {
    if !Command::new("unshare").args(options).arg("true").status().is_ok_and(|it| it.success()) {
        test_support::skip("`unshare` cannot create namespaces");
        return None;
    }
    let mut command = Command::new("unshare");
    command.args(options);
    Some(command)
}

#[test]
fn as_pid_1_a_server_obeys_sigterm_before_and_after_it_becomes_a_member() {
    for (is_member, code) in [(false, 143), (true, 0)] {
        let Some(mut command) = unshare(&["--map-root-user", "--pid", "--kill-child"]) else {
            return;
        };
        let servers = Servers::new(1);
        // The signal comes when we close standard input.
        let script = r#"exec 3<&0; (read line <&3; kill -TERM 1) & exec "$0" "$@""#;
        command.args(["sh", "-c", script, env!("CARGO_BIN_EXE_bookings")]);
        command.args(["run", "--address", &servers.nodes[0]]).stdin(Stdio::piped());
        command.env("RAFT_DATA", servers.directory.path().join("0")).env("HTTP", &servers.http[0]);
        let mut process = Process::spawn(&mut command);
        servers.repeat(0, &["health", "--live"]);
        if is_member {
            servers.repeat(0, &["bootstrap"]);
            servers.add_concert();
        }
        process.stdin.take();
        let status = test_support::wait_for("the exit", || process.try_wait().unwrap());
        assert_eq!(status.code(), Some(code));
    }
}

#[test]
fn a_backup_can_go_to_a_directory_that_we_may_write_but_not_read() {
    // In a user namespace without a mapping, even root has to obey the permissions.
    let Some(mut command) = unshare(&["--user"]) else { return };
    let mut servers = Servers::new(1);
    servers.start(0, 2);
    servers.add_concert();
    let drop_box = servers.directory.path().join("drop box");
    fs::create_dir(&drop_box).unwrap();
    fs::set_permissions(&drop_box, fs::Permissions::from_mode(0o300)).unwrap();
    let backup = drop_box.join("backup").display().to_string();
    command.args([env!("CARGO_BIN_EXE_bookings"), "backup", &backup]);
    let output = command.env("RAFT_DATA", servers.directory.path().join("0")).output().unwrap();
    fs::set_permissions(&drop_box, fs::Permissions::from_mode(0o700)).unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(servers.administer(0, &["try-migration", &backup]));
}
