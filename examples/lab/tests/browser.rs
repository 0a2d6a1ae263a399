//! Runs the tests in `browser.js` in a headless Chromium and Firefox, if they are on the PATH.
//! `TEST="a click"` runs only those with these words in their names.

use lab::page::PageFile;
use lab::server;
use serde_json::Value;
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};
use std::{env, fs, thread};
use test_support::{DEADLINE, Process};

/// Keeps Firefox from contacting anything but our server, which it finds without DNS.
const FIREFOX_PREFERENCES: &str = r#"
user_pref("network.dns.disabled", true);
user_pref("network.proxy.type", 0);
"#;

#[test]
fn in_chromium() {
    let names = ["chromium", "chromium-browser", "google-chrome", "google-chrome-stable"];
    let Some(program) = find_program(&names) else {
        return test_support::skip("there is no Chromium on the PATH");
    };
    let profile = tempfile::tempdir().unwrap();
    let mut browser = Command::new(program);
    browser.args(["--headless=new", "--no-sandbox", "--disable-gpu", "--no-first-run"]);
    browser.args(["--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]);
    browser.arg(format!("--user-data-dir={}", profile.path().display()));
    run_tests(browser);
}

#[test]
fn in_firefox() {
    let Some(program) = find_program(&["firefox-esr", "firefox"]) else {
        return test_support::skip("there is no Firefox on the PATH");
    };
    let profile = tempfile::tempdir().unwrap();
    fs::write(profile.path().join("user.js"), FIREFOX_PREFERENCES).unwrap();
    let mut browser = Command::new(program);
    browser.args(["--headless", "--no-remote", "--profile"]).arg(profile.path());
    // Firefox also writes to the home directory, whatever the profile is.
    browser.env("HOME", profile.path());
    run_tests(browser);
}

/// Looks for a program with one of these names on the PATH.
fn find_program(names: &[&str]) -> Option<PathBuf> {
    let path = env::var_os("PATH")?;
    let dirs = env::split_paths(&path);
    dirs.flat_map(|dir| names.iter().map(move |name| dir.join(name))).find(|path| path.is_file())
}

/// Serves the page and the tests, and forwards the tests' reports.
fn serve(listener: &TcpListener, reports: &Sender<Value>) {
    for stream in listener.incoming() {
        let stream = stream.expect("connections are accepted");
        let reports = reports.clone();
        // A connection that the browser opens in advance must not hold up the others.
        thread::spawn(move || handle_connection(&stream, &reports));
    }
}

fn handle_connection(stream: &TcpStream, reports: &Sender<Value>) {
    let tests = PageFile { name: "", mime: "text/html", content: include_bytes!("browser.html") };
    let script =
        PageFile { name: "", mime: "text/javascript", content: include_bytes!("browser.js") };
    let Ok(request) = server::receive(stream) else { return };
    let file = match request.path.as_str() {
        "/tests" => Some(&tests),
        "/browser.js" => Some(&script),
        path => server::find(path),
    };
    if request.path == "/report" {
        let _ = reports.send(serde_json::from_slice(&request.body).expect("a report is JSON"));
    }
    let _ = server::respond(stream, file);
}

/// Opens the tests in a browser, and waits for their results.
fn run_tests(mut browser: Command) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = listener.local_addr().expect("it has an address");
    let (sender, reports) = channel();
    thread::spawn(move || serve(&listener, &sender));
    let only = env::var("TEST").unwrap_or_default().replace(' ', "%20");
    browser.arg(format!("http://{address}/tests?{only}"));
    browser.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let _process = Process::spawn(&mut browser);
    let mut failures = Vec::new();
    let mut waits = String::from("the browser opens the page");
    let mut last_result = Instant::now();
    loop {
        let report = reports.recv_timeout(Duration::from_secs(5)).unwrap_or_default();
        if let Some(name) = report["name"].as_str() {
            println!("{name}: {}", report["error"].as_str().unwrap_or("ok"));
            failures.extend(report["error"].as_str().map(|error| format!("{name}: {error}")));
            last_result = Instant::now();
        } else if report["end"] == true {
            break;
        } else {
            waits = report["waits"].as_str().map_or(waits, String::from);
            let is_late = last_result.elapsed() > DEADLINE;
            assert!(
                !is_late,
                "no test has finished for {DEADLINE:?}. This one waits until {waits}"
            );
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
