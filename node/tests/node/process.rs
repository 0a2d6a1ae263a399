//! How a node handles its process's limits, umask and metrics. These are process-wide, so each test
//! reruns itself in a child process.

use crate::support::{Cluster, keep_warnings, send_frame, wait_for, warning_with};
use little_raft_node::Connect;
use little_raft_node::testing::NodeBuilderExt;
use metrics_exporter_prometheus::PrometheusBuilder;
use rustix::fs::Mode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit, umask};
use std::fs::{self, File};
use std::io::Read;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{env, iter, thread};

fn in_own_process(test: impl FnOnce()) {
    if env::var_os("IN_OWN_PROCESS").is_some() {
        return test();
    }
    let output = Command::new(env::current_exe().unwrap())
        .args(["--exact", thread::current().name().unwrap(), "--nocapture"])
        .env("IN_OWN_PROCESS", "1")
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
}

fn set_limit(resource: Resource, limit: u64) {
    setrlimit(resource, Rlimit { current: Some(limit), ..getrlimit(resource) }).unwrap();
}

#[test]
fn a_node_leaves_the_limit_of_files_to_its_program() {
    in_own_process(|| {
        set_limit(Resource::Nofile, 200);
        let _cluster = Cluster::new(1, None);
        assert_eq!(getrlimit(Resource::Nofile).current, Some(200));
        little_raft_node::cli::raise_file_limit();
        assert_eq!(getrlimit(Resource::Nofile).current, getrlimit(Resource::Nofile).maximum);
    });
}

#[test]
fn a_node_runs_in_a_gigabyte_of_address_space() {
    in_own_process(|| {
        set_limit(Resource::As, 1 << 30);
        assert_eq!(Cluster::new(1, None).client().draw("a").wait(), Ok(1));
    });
}

#[test]
fn a_connection_that_could_not_be_accepted_is_accepted_later() {
    in_own_process(|| {
        keep_warnings();
        set_limit(Resource::Nofile, 200);
        let cluster = Cluster::new(1, None);
        let tickets = cluster.nodes[&1].client();
        tickets.draw("a").wait().unwrap();
        // We leave one file for our end of the connection, and none for the node's.
        let mut files: Vec<_> = iter::from_fn(|| File::open("/dev/null").ok()).collect();
        let mut stream = wait_for("a file for the socket", || {
            files.extend(iter::from_fn(|| File::open("/dev/null").ok()));
            files.pop();
            TcpStream::connect(&cluster.addresses[&1]).ok()
        });
        wait_for("the node fails to accept", || warning_with("cannot accept"));
        drop(files);

        // A malformed handshake, which the node answers with its protocol versions.
        send_frame(&mut stream, 1, &[0]);
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        stream.read_exact(&mut [0]).unwrap();
    });
}

fn assert_is_private(path: &Path) {
    let mode = fs::metadata(path).unwrap().permissions().mode();
    assert_eq!(mode & 0o077, 0, "{} has the mode {mode:o}", path.display());
}

#[test]
fn only_the_owner_can_read_data_directories_and_backups() {
    in_own_process(|| {
        umask(Mode::empty());
        let mut cluster = Cluster::prepare(2, None);
        // This one exists already, as a mount point would, and is open to everybody.
        fs::create_dir(cluster.directory(2)).unwrap();
        cluster.start(1);
        cluster.start(2);
        let tickets = cluster.client();
        tickets.draw("a").wait().unwrap();
        let backup = cluster.directory.path().join("backup");
        tickets.client().backup(&backup).wait().unwrap();
        cluster.halt(2);

        assert_is_private(&backup);
        assert_is_private(&cluster.directory(1));
        for entry in fs::read_dir(cluster.directory(2)).unwrap() {
            assert_is_private(&entry.unwrap().path());
        }
    });
}

#[test]
fn a_member_that_has_stopped_is_a_metric_without_the_text_of_its_error() {
    static IS_BROKEN: AtomicBool = AtomicBool::new(false);
    in_own_process(|| {
        let prometheus = PrometheusBuilder::new().install_recorder().unwrap();
        let mut cluster = Cluster::prepare(3, None);
        cluster.start(1);
        cluster.start(2);
        let fsync = || assert!(!IS_BROKEN.load(Ordering::SeqCst));
        cluster.nodes.insert(3, cluster.builder(3).before_fsync(fsync).start().unwrap());
        let tickets = cluster.client().with_timeout(Duration::from_secs(60));
        wait_for("all are ready", || {
            tickets.client().status().wait().ok()?.is_ready().then_some(())
        });
        IS_BROKEN.store(true, Ordering::SeqCst);
        tickets.draw("a").wait().unwrap();
        let line = r#"little_raft_stopped_member{cluster="little-raft",node="1",member="3"} 1"#;
        wait_for("the metric", || prometheus.render().contains(line).then_some(()));
    });
}
