//! `GET /metrics`: numbers for Prometheus, in its text format.

use crate::http::{Response, response};
use crate::status::NodeReport;
use hyper::{Method, StatusCode};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// The upper bounds of the histogram, in seconds.
const BOUNDS: [f64; 12] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0];

/// How long requests took, by their route, method and status.
#[derive(Default)]
pub(crate) struct Metrics(Mutex<BTreeMap<(&'static str, &'static str, u16), Histogram>>);

#[derive(Clone, Default)]
struct Histogram {
    /// For each bound, the requests that were faster.
    faster: [u64; BOUNDS.len()],
    count: u64,
    time: Duration,
}

impl Metrics {
    pub(crate) fn add(
        &self, route: &'static str, method: &Method, status: StatusCode, time: Duration,
    ) {
        // A client can send any method, and each name would be kept for ever.
        let known = ["GET", "HEAD", "PUT", "POST", "DELETE"];
        let method = known.into_iter().find(|known| method.as_str() == *known).unwrap_or("other");
        let mut histograms = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let histogram = histograms.entry((route, method, status.as_u16())).or_default();
        histogram.count += 1;
        histogram.time += time;
        let seconds = time.as_secs_f64();
        for (faster, bound) in histogram.faster.iter_mut().zip(BOUNDS) {
            *faster += u64::from(seconds <= bound);
        }
    }

    /// `GET /metrics`
    pub(crate) fn response(&self, report: &NodeReport) -> Response {
        let mut text = String::new();
        for (name, help, value) in gauges(report) {
            let name = format!("kv_{name}");
            describe(&mut text, &name, "gauge", help);
            let _ = writeln!(text, "{name} {value}");
        }
        if report.role == "leader" {
            let help = "Entries of the log that a member has not saved, as the leader knows.";
            describe(&mut text, "kv_member_behind", "gauge", help);
            let end = report.members.iter().filter_map(|member| member.saved).max().unwrap_or(0);
            for member in &report.members {
                let behind = end - member.saved.unwrap_or(0);
                let _ = writeln!(text, "kv_member_behind{{name=\"{}\"}} {behind}", member.name);
            }
        }
        self.write(&mut text);
        response("text/plain; version=0.0.4; charset=utf-8", text)
    }

    fn write(&self, text: &mut String) {
        const NAME: &str = "kv_request_seconds";
        describe(text, NAME, "histogram", "Time until the answer to a request began.");
        for ((route, method, status), histogram) in
            &*self.0.lock().unwrap_or_else(PoisonError::into_inner)
        {
            let labels = format!("route=\"{route}\",method=\"{method}\",status=\"{status}\"");
            for (bound, count) in BOUNDS.iter().zip(histogram.faster) {
                let _ = writeln!(text, "{NAME}_bucket{{{labels},le=\"{bound}\"}} {count}");
            }
            let Histogram { count, time, .. } = histogram;
            let _ = writeln!(text, "{NAME}_bucket{{{labels},le=\"+Inf\"}} {count}");
            let _ = writeln!(text, "{NAME}_sum{{{labels}}} {}", time.as_secs_f64());
            let _ = writeln!(text, "{NAME}_count{{{labels}}} {count}");
        }
    }
}

fn describe(text: &mut String, name: &str, kind: &str, help: &str) {
    let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
}

fn gauges(report: &NodeReport) -> [(&'static str, &'static str, u64); 13] {
    let voters = report.members.iter().filter(|member| member.is_voter).count();
    [
        ("up", "Whether the node runs.", u64::from(report.role != "stopped")),
        ("is_leader", "Whether the node leads.", u64::from(report.role == "leader")),
        ("has_leader", "Whether the node knows a leader.", u64::from(report.leader.is_some())),
        ("term", "The term.", report.term as u64),
        ("voters", "Nodes that vote.", voters as u64),
        ("log_committed", "The last index of the log that is committed.", report.committed as u64),
        ("log_applied", "The last index of the log that is applied here.", report.applied as u64),
        ("revision", "The latest write that is applied here.", report.revision as u64),
        ("keys", "Keys.", report.keys as u64),
        ("data_bytes", "Bytes of all keys and values.", report.bytes),
        ("leases", "Leases.", report.leases as u64),
        ("memory_bytes", "Memory of the process; 0 if unknown.", report.memory_bytes.unwrap_or(0)),
        ("uptime_seconds", "Time since the node was started.", report.uptime_seconds),
    ]
}
