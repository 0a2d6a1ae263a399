//! Runs the tests in `browser.js` in a headless Chromium, if there is one on the PATH.
//! `TEST="a click"` runs only those with these words in their names.

use lab::page::PageFile;
use lab::server;
use serde_json::Value;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};
use std::{env, thread};
use test_support::{DEADLINE, Process};

/// Finds a browser that these tests can use.
fn find_chromium() -> Option<PathBuf> {
    let path = env::var_os("PATH")?;
    for dir in env::split_paths(&path) {
        for name in ["chromium", "chromium-browser", "google-chrome", "google-chrome-stable"] {
            if dir.join(name).is_file() {
                return Some(dir.join(name));
            }
        }
    }
    None
}

fn open_browser(program: &Path, profile: &Path, address: &str) -> Process {
    let mut command = Command::new(program);
    command.args(["--headless=new", "--no-sandbox", "--disable-gpu", "--no-first-run"]);
    command.arg(format!("--user-data-dir={}", profile.display())).arg(address);
    Process::spawn(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()))
}

/// Serves the page and the tests, and forwards the tests' reports.
fn serve(listener: &TcpListener, reports: &Sender<Value>) {
    let tests = PageFile { name: "", mime: "text/html", content: include_bytes!("browser.html") };
    let script =
        PageFile { name: "", mime: "text/javascript", content: include_bytes!("browser.js") };
    for stream in listener.incoming() {
        let stream: TcpStream = stream.expect("connections are accepted");
        let Ok(request) = server::receive(&stream) else { continue };
        let file = match request.path.as_str() {
            "/tests" => Some(&tests),
            "/browser.js" => Some(&script),
            path => server::find(path),
        };
        if request.path == "/report" {
            let report = serde_json::from_slice(&request.body).expect("a report is JSON");
            if reports.send(report).is_err() {
                return;
            }
        }
        let _ = server::respond(&stream, file);
    }
}

#[test]
fn in_a_browser() {
    let Some(program) = find_chromium() else {
        return test_support::skip("there is no Chromium on the PATH");
    };
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = listener.local_addr().expect("it has an address");
    let (sender, reports) = channel();
    thread::spawn(move || serve(&listener, &sender));
    let only = env::var("TEST").unwrap_or_default().replace(' ', "%20");
    let profile = tempfile::tempdir().unwrap();
    let _browser =
        open_browser(&program, profile.path(), &format!("http://{address}/tests?{only}"));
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
