//! Follows the commands in the README of `little_raft_sqlite`, with the programs that it shows.

use test_support::{code_blocks, follow};

/// The bad release stores its texts in capitals.
const PROGRAMS: [(&str, &str); 3] = [
    ("./reminders-1", env!("CARGO_BIN_EXE_reminders")),
    ("./reminders-2", env!("CARGO_BIN_EXE_reminders-2")),
    ("./reminders-bad", env!("CARGO_BIN_EXE_reminders-bad")),
];

#[test]
fn the_commands_in_the_readme_of_sqlite_print_what_it_says() {
    let readme = include_str!("../../../library/sqlite/README.md");
    follow(code_blocks(readme, "console"), &PROGRAMS);
}

#[test]
fn a_new_rule_leaves_the_calls_from_before_a_sigterm_as_they_were() {
    let script = "\
$ export RAFT_SEEDS=127.0.0.1:7001 RAFT_DATA=data HTTP=127.0.0.1:8001
$ ./reminders-1 run --bootstrap --address 127.0.0.1:7001 &
$ curl -X PUT -d tea 127.0.0.1:8001/a/3600
1
$ kill $!; wait $!; echo $?
the node has saved its state, and has stopped
0
$ ./reminders-bad run --address 127.0.0.1:7001 >/dev/null &
$ curl -X PUT -d cake 127.0.0.1:8001/b/3600
2
$ ./reminders-bad sql 'SELECT text FROM reminders ORDER BY id'
text
tea
CAKE
";
    follow([script].into_iter(), &PROGRAMS);
}

/// The client repeats each call, at one node after the other, until it is acknowledged.
#[test]
fn the_tutorial_gets_through_a_bad_and_a_good_upgrade_under_load() {
    let script = r#"$ export RAFT_SEEDS=127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003
$ raft=(- 127.0.0.1:7001 127.0.0.1:7002 127.0.0.1:7003); http=(- 127.0.0.1:8001 127.0.0.1:8002 127.0.0.1:8003)
$ start() { HTTP=${http[$2]} $1 run --bootstrap --data $2 --address ${raft[$2]} >/dev/null & pid[$2]=$!; }
$ restart() { kill ${pid[$2]}; wait ${pid[$2]} || echo "node $2 has failed"; start $1 $2; }
$ add() { command curl -sf --noproxy '*' --max-time 20 -X PUT -d text-$1 ${http[RANDOM % 3 + 1]}/key-$1/3600; }
$ for node in 1 2 3; do start ./reminders-1 $node; done
$ ./reminders-1 wait 120 --data 1
all voters are serving, and one may go down
$ for ((n = 0; ; n++)); do [ -e done ] && break; until add $n >>acknowledged; do :; done; done & load=$!
$ restart ./reminders-bad 1
$ for try in {1..600}; do ./reminders-bad status --data 1 2>&1 | head -1 | grep -o diverged | uniq | grep . && break; sleep 0.2; done
diverged
$ ./reminders-bad wait 1 --data 1 >/dev/null; echo $?
1
$ restart ./reminders-1 1
$ for try in {1..600}; do ./reminders-1 replace-data --data 1 && break; sleep 0.2; done
this replica agrees with the others, and is serving
$ for node in 1 2 3; do restart ./reminders-2 $node; ./reminders-2 wait 120 --data $node; done
all voters are serving, and one may go down
all voters are serving, and one may go down
all voters are serving, and one may go down
$ ./reminders-2 migrate --data 1
the cluster version is 2
$ touch done; wait $load
$ ./reminders-2 check --data 1
all members have the same data
$ ./reminders-2 sql --data 1 "SELECT count(*) = $(wc -l <acknowledged) AS complete, min(text GLOB 'text-*') AS unchanged FROM reminders"
complete  unchanged
1         1
"#;
    follow([script].into_iter(), &PROGRAMS);
}
