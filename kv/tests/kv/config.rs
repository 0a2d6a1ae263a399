//! Tests the configuration's defaults and options, and that errors point to the right line.

use kv::config::{Config, Limits};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

const SHORT: &str = "\
cluster: shop
nodes:
  - { name: node1, id: 1, raft: '127.0.0.1:7001', http: '127.0.0.1:8001' }
  - { name: node2, id: 2, raft: '127.0.0.1:7002', http: '127.0.0.1:8002' }
";

const LONG: &str = "\
cluster: shop
data_directory: /var/lib/kv
heartbeat_milliseconds: 20
election_timeout_milliseconds: [200, 300]
request_timeout_milliseconds: 1000
listen: 0.0.0.0
limits:
  transaction_bytes: 5000
tls:
  authority: certificates/authority.pem
  certificate: certificates/{name}.pem
  key: certificates/{name}.key
nodes:
  - name: node1
    id: 1
    raft: node1.example:7000
    http: node1.example:8000
  - name: node4
    id: 4
    raft: node4.example:7000
    http: node4.example:8000
    joining: true
";

#[test]
fn a_short_configuration_has_the_defaults() {
    let config = Config::parse(SHORT).unwrap();
    assert_eq!(config.cluster, "shop");
    assert_eq!(config.node("node2").unwrap().id, 2);
    assert_eq!(config.data_directory, Path::new("data"));
    assert_eq!(config.limits, Limits::default());
    assert_eq!((&config.tls, &config.root_token_sha256), (&None, &None));
    assert_eq!(config, Config::new("shop", config.nodes.clone(), Path::new("data")));
}

#[test]
fn a_long_configuration_is_read() {
    let config = Config::parse(LONG).unwrap();
    let milliseconds = Duration::from_millis;
    assert_eq!(config.heartbeat, milliseconds(20));
    assert_eq!(config.election_timeout, (milliseconds(200), milliseconds(300)));
    assert_eq!(config.request_timeout, milliseconds(1000));
    assert_eq!(config.limits.transaction_bytes, 5000);
    assert_eq!(config.limits.quota_bytes, Limits::default().quota_bytes);
    assert!(config.node("node4").unwrap().joining && !config.node("node1").unwrap().joining);
    assert_eq!(config.listen_address("node1.example:7000"), "0.0.0.0:7000");
    assert_eq!(config.monitoring_address("node1.example:7201"), "0.0.0.0:7201");
    for loopback in ["127.0.0.1:7201", "[::1]:7201", "localhost:7201"] {
        assert_eq!(config.monitoring_address(loopback), loopback);
    }
    let tls = config.tls.unwrap().for_node("node4");
    assert_eq!(tls.key, Path::new("certificates/node4.key"));
}

#[test]
fn paths_are_relative_to_the_configuration_file() {
    let directory = tempfile::TempDir::new().unwrap();
    let file = directory.path().join("cluster.yaml");
    std::fs::write(&file, LONG.replace("/var/lib/kv", "state")).unwrap();
    let config = Config::load(&file).unwrap();
    assert_eq!(config.data_directory, directory.path().join("state"));
    let tls = config.tls.unwrap();
    assert_eq!(tls.key, directory.path().join("certificates/{name}.key"));
    std::fs::write(&file, LONG).unwrap();
    assert_eq!(Config::load(&file).unwrap().data_directory, Path::new("/var/lib/kv"));
}

/// Asserts that a configuration is rejected at the given line, with a reason that contains the
/// given text.
#[track_caller]
fn refused(text: &str, line: u64, reason: &str) {
    let error = Config::parse(text).expect_err(reason);
    assert!(error.reason.contains(reason), "{error}");
    assert_eq!(error.line, Some(line), "{error}");
    assert!(error.to_string().starts_with(&format!("line {line}: ")), "{error}");
    assert_eq!(
        error.to_string().matches("line ").count() - error.reason.matches("on line").count(),
        1,
        "{error}"
    );
}

#[test]
fn syntax_errors_name_the_line() {
    refused(&SHORT.replace("id: 2", "id: two"), 4, "whole number");
    refused(&format!("{SHORT}colour: red\n"), 5, "unknown field");
    refused(&format!("{SHORT}limits:\n  key_bites: 3\n"), 6, "unknown field");
    refused(&format!("{SHORT}heartbeat_milliseconds: -1\n"), 5, "whole number");
    refused(&format!("{SHORT}cluster: twice\n"), 5, "duplicate");
    refused(&SHORT.replace("cluster: shop\n", ""), 1, "missing field");
    refused(&SHORT.replace(" }\n  - ", "\n  - "), 4, "");
    assert!(Config::parse("").is_err());
}

#[test]
fn invalid_values_name_the_line() {
    refused(&SHORT.replace("shop", "my shop"), 1, "use letters, digits");
    refused(&SHORT.replace("node2", "../node2"), 4, "use letters, digits");
    refused(&SHORT.replace("id: 2", "id: 0"), 4, "use 1 or higher");
    refused(&SHORT.replace("id: 2", "id: 1"), 4, "the id 1 is already used on line 3");
    refused(&SHORT.replace("node2", "node1"), 4, "the name node1 is already used on line 3");
    refused(&SHORT.replace(":8002", ":7001"), 4, "127.0.0.1:7001 is already used on line 3");
    refused(&SHORT.replace("127.0.0.1:8002", "8002"), 4, "use host:port");
    refused(&SHORT.replace(":8002", ":80020"), 4, "use host:port");
    refused(&SHORT.replace(":8002", ":0"), 4, "use host:port");
    refused("cluster: shop\nnodes: []\n", 2, "at least one node");
    let replicas = "replicas: { founders: 3, raft: 'kv-{}:1', http: 'kv-{}:2' }\n";
    refused(&format!("{SHORT}{replicas}"), 5, "either `nodes` or `replicas`");
    refused(&format!("cluster: shop\n{}", replicas.replace("-{}", "")), 2, "must contain {}");
    refused(&SHORT.replace(" }", ", joining: true }"), 2, "at least one node");
    let more = |line: &str| format!("{SHORT}{line}\n");
    refused(&more("heartbeat_milliseconds: 0"), 5, "greater than 0");
    refused(&more("election_timeout_milliseconds: [150, 300]"), 5, "[500, 1000]");
    refused(&more("election_timeout_milliseconds: [500, 300]"), 5, "[500, 1000]");
    refused(&more("request_timeout_milliseconds: 1000"), 5, "more than 1000");
    refused(&more("limits: { transaction_steps: 0 }"), 5, "a limit of 0");
    refused(&more("limits: { memory_bytes: 1000000 }"), 5, "memory_bytes must be at least");
    refused(&more("etcd_version: '3.6'"), 5, "such as 3.7.1");
    refused(&more("watch_progress_milliseconds: 0"), 5, "for example 5000");
    let tls = "tls: { authority: a, certificate: b, key: c, require_client_certificates: true }";
    refused(&more(tls), 5, "needs `clients: true`");
    refused(&more("limits: { transaction_bytes: 40000000 }"), 5, "at most");
    refused(&more("root_token_sha256: secret"), 5, "64 hexadecimal digits");
}

#[test]
fn only_different_machines_may_share_a_local_metrics_address() {
    let with = |hosts: [&str; 2], metrics: &str| {
        let mut text = "cluster: shop\nnodes:\n".to_string();
        for (id, host) in (1..).zip(hosts) {
            text += &format!(
                "  - {{ name: node{id}, id: {id}, raft: '{host}:700{id}', http: '{host}:800{id}', \
                 metrics: '{metrics}' }}\n"
            );
        }
        text
    };
    for local in ["127.0.0.1:7201", "localhost:7201", "[::1]:7201", "0.0.0.0:7201"] {
        Config::parse(&with(["a", "b"], local)).unwrap();
        refused(&with(["a", "a"], local), 4, local);
        refused(&with(["127.0.0.1", "127.0.0.2"], local), 4, local);
    }
    refused(&with(["a", "b"], "a:7201"), 4, "a:7201");
    refused(&with(["a", "b"], "a:8001"), 3, "a:8001");
    let local_http = with(["a", "b"], "localhost:7201").replace("a:8001", "localhost:7201");
    refused(&local_http, 3, "localhost:7201");
}

#[test]
fn a_missing_file_is_named() {
    let error = Config::load(Path::new("/nowhere/cluster.yaml")).unwrap_err().to_string();
    assert!(error.starts_with("/nowhere/cluster.yaml: cannot be read"), "{error}");
}

#[test]
fn numbers_and_booleans_may_be_quoted() {
    let quoted =
        LONG.replace("id: 4", "id: '4'").replace("true", "\"true\"").replace("200,", "'200',");
    assert_eq!(Config::parse(&quoted), Config::parse(LONG));
}

#[test]
fn no_refusal_speaks_of_rusts_types() {
    let values = [
        "",
        "~",
        "x",
        "-1",
        "1.5",
        "1e99",
        "true",
        "[]",
        "[1]",
        "[1, 2, 3]",
        "[[]]",
        "{}",
        "{a: 1}",
    ];
    let lines = Vec::from_iter(LONG.lines());
    let mut texts = vec![format!("{LONG}---\n{LONG}"), format!("{LONG}{LONG}"), "[".repeat(99)];
    texts.extend(values.map(String::from));
    for (number, line) in lines.iter().enumerate() {
        let (key, _) = line.split_once(':').unwrap();
        for value in values {
            texts.push(format!("{}\n{key}: {value}\n", lines[..number].join("\n")));
        }
    }
    let reasons =
        BTreeSet::from_iter(texts.iter().filter_map(|it| Some(Config::parse(it).err()?.reason)));
    for reason in reasons {
        println!("{reason}");
        let words =
            ["u64", "usize", "struct", "tuple", "Option", "deserializ", "event", "::", "from_"];
        assert!(!words.iter().any(|word| reason.contains(word)), "{reason}");
    }
}
