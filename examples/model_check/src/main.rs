//! `check` visits every state within the bounds; `explore` shows them in the browser.

use clap::{Parser, Subcommand};
use model_check::{Bounds, ClusterModel, Network, page, print_path};
use stateright::report::{ReportData, ReportDiscovery, Reporter};
use stateright::{Checker, HasDiscoveries, Model};
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::thread::available_parallelism;
use tiny_http::{Header, Response, Server};

#[derive(Parser)]
#[command(about = "Visits every state that a small Little Raft cluster can reach, within bounds")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Visit all states, and fail if an invariant is violated in any of them.
    Check {
        #[command(flatten)]
        bounds: Bounds,
        /// The maximum number of steps. This finds the shortest path to a violation, but takes much
        /// more memory.
        #[arg(long)]
        depth: Option<usize>,
        /// The number of threads. The default is one per core.
        #[arg(long)]
        threads: Option<usize>,
    },
    /// Show the states in the browser.
    Explore {
        #[command(flatten)]
        bounds: Bounds,
        /// The address of the web page.
        #[arg(long, default_value = "127.0.0.1:3000")]
        address: String,
    },
}

fn main() -> ExitCode {
    match Arguments::parse().command {
        Command::Check { bounds, depth, threads } => check(bounds, depth, threads),
        Command::Explore { bounds, address } => explore(bounds, &address),
    }
}

fn explore(mut bounds: Bounds, address: &str) -> ExitCode {
    let server = match Server::http(address) {
        Ok(server) => server,
        Err(error) => {
            eprintln!(
                "cannot listen at {address:?}: {error}. Pass --address HOST:PORT with a free port"
            );
            return ExitCode::FAILURE;
        }
    };
    println!("open http://{}", server.server_addr());
    // The page should not offer a budget that no step can use.
    bounds.budget.duplicates *= u8::from(bounds.network == Network::Duplicating);
    bounds.budget.changes *= u8::from(!bounds.change_to.is_empty());
    let model = ClusterModel::new(bounds);
    let html = Header::from_bytes("Content-Type", "text/html").expect("this is a valid header");
    for request in server.incoming_requests() {
        let response = match page(&model, request.url()) {
            Some(page) => Response::from_data(page).with_header(html.clone()),
            None => Response::from_string("No steps lead here.").with_status_code(404),
        };
        // The browser may have moved on.
        let _ = request.respond(response);
    }
    ExitCode::SUCCESS
}

fn check(bounds: Bounds, depth: Option<usize>, threads: Option<usize>) -> ExitCode {
    let cores = available_parallelism().map_or(1, usize::from);
    let checker = ClusterModel::new(bounds).checker().threads(threads.unwrap_or(cores));
    let checker = checker.finish_when(HasDiscoveries::AnyFailures);
    match depth {
        // The checker counts states rather than steps, and does not check those at the maximum
        // depth.
        Some(steps) => report(checker.target_max_depth(steps + 2).spawn_bfs(), false),
        None => report(checker.spawn_dfs(), true),
    }
}

/// Waits for the checker to finish. Fails if an invariant is violated, or if we have visited all
/// states and something that ought to be possible never happened.
fn report(checker: impl Checker<ClusterModel> + Send + Sync, is_complete: bool) -> ExitCode {
    let checker = checker.join_and_report(&mut Progress { seconds: 0 });
    let mut discoveries = checker.discoveries();
    let mut result = ExitCode::SUCCESS;
    for property in checker.model().properties() {
        let path = discoveries.remove(property.name);
        let is_invariant = property.expectation.discovery_is_failure();
        match path {
            Some(path) if is_invariant => {
                let violation = path.last_state().history.violation.as_ref();
                let invariant = violation.map_or(property.name, |violation| violation.invariant);
                println!("this invariant is violated: {invariant}");
                print_path(path);
                return ExitCode::FAILURE;
            }
            None if !is_invariant && is_complete => {
                println!("this must be possible, but never happens: {}", property.name);
                result = ExitCode::FAILURE;
            }
            _ => {}
        }
    }
    if result == ExitCode::SUCCESS {
        println!("all invariants hold");
    }
    result
}

/// Prints the checker's progress every ten seconds.
struct Progress {
    seconds: usize,
}

impl Reporter<ClusterModel> for Progress {
    fn report_checking(&mut self, data: ReportData) {
        self.seconds += 1;
        if data.done || self.seconds.is_multiple_of(10) {
            println!(
                "{}{} states, {} of them different, depth {}",
                if data.done { "end: " } else { "" },
                data.total_states,
                data.unique_states,
                data.max_depth
            );
        }
    }

    fn report_discoveries(
        &mut self, _: &ClusterModel, _: BTreeMap<&'static str, ReportDiscovery<ClusterModel>>,
    ) {
    }
}
