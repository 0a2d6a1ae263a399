use little_raft::{RejectionReason::ChangeInProgress, ReplicaID};
use little_raft_cluster::Advice;
use little_raft_cluster::endpoint::{Attempt, Callers, ControlError::Rejected, TcpNetwork};
use little_raft_cluster::storage::{DiskStorage, Identity};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{env, error::Error, fs, thread};
use tally::{Answer, Counter, Request};

type Result<V> = std::result::Result<V, Box<dyn Error>>;

const INITIAL_MEMBERS: [ReplicaID; 3] = [1, 2, 3];
const HEARTBEAT: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(5);
/// How many clients we serve at a time. Any others wait to be accepted.
const CLIENT_THREADS: usize = 64;

#[derive(Deserialize)]
struct Config {
    cluster: String,
    /// The addresses of each replica: one for Raft, and one for clients.
    replicas: BTreeMap<ReplicaID, (String, String)>,
}

#[derive(Serialize, Deserialize)]
enum Call {
    Write(Request),
    Read,
    SetVoters(Vec<ReplicaID>),
}

fn run(config: &Config, id: ReplicaID) -> Result<()> {
    let (address, for_clients) = config.replicas.get(&id).ok_or("that ID has no addresses")?;
    let identity = Identity { cluster: config.cluster.parse()?, replica: id };
    let storage = DiskStorage::open(format!("data/{id}"), identity)?;
    let storage = storage.with_initial_members(INITIAL_MEMBERS)?;
    let network = TcpNetwork::bind(identity, address)?;
    for (peer, (address, _)) in &config.replicas {
        network.set_peer(*peer, address)?;
    }

    let callers = Callers::with_limits(TIMEOUT, 4_000_000);
    let counter = Arc::new(Mutex::new(Counter { data: Arc::default(), callers: callers.clone() }));
    let endpoint = network.endpoint("tally", INITIAL_MEMBERS)?.with_callers(&callers);
    let (recv_msg, recv_transition) = (endpoint.notifications(), callers.notifications());
    let control = endpoint.control();
    let replica = endpoint.into_replica(INITIAL_MEMBERS, counter.clone(), Attempt::NOOP, HEARTBEAT);

    let sum = move || Answer::Sum(counter.lock().unwrap().data.sum);
    let answer = move |call| match call {
        Call::Write(request) => match callers.submit(request).wait() {
            Err(why) if why.advice() == Advice::GiveUp => Ok(Answer::Invalid(why.to_string())),
            result => Ok(result?),
        },
        Call::Read => Ok(callers.read_barrier().wait().map(|()| sum())?),
        Call::SetVoters(ids) => match control.change_members(&ids, &[], TIMEOUT) {
            // A retry would undo the other change.
            Err(why @ Rejected(ChangeInProgress)) => Ok(Answer::Invalid(why.to_string())),
            result => Ok(result.map(|()| Answer::Done)?),
        },
    };
    let listener = Arc::new(little_raft_cluster::transport::bind(for_clients)?);
    for (listener, answer) in vec![(listener, answer); CLIENT_THREADS] {
        thread::spawn(move || listener.incoming().flatten().for_each(|it| _ = serve(&it, &answer)));
    }
    Ok(replica.with_storage(storage).with_snapshots(10_000).start(recv_msg, recv_transition)?)
}

/// A connection carries one call and one reply, each as a line of JSON.
fn serve(mut stream: &TcpStream, answer: impl Fn(Call) -> Result<Answer>) -> Result<()> {
    let reply = answer(receive(stream)?).map_err(|error| error.to_string());
    Ok(writeln!(stream, "{}", serde_json::to_string(&reply)?)?)
}

fn receive<V: serde::de::DeserializeOwned>(stream: &TcpStream) -> Result<V> {
    stream.set_read_timeout(Some(2 * TIMEOUT))?;
    let mut line = String::new();
    BufReader::new(stream.take(4096)).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}

/// Sends the same call to each replica in turn, until one of them answers.
fn call(config: &Config, call: Call) -> Result<Answer> {
    let ask = |address: &str| -> Result<Answer> {
        let mut stream = TcpStream::connect_timeout(&address.parse()?, TIMEOUT)?;
        writeln!(stream, "{}", serde_json::to_string(&call)?)?;
        Ok(receive::<std::result::Result<Answer, String>>(&stream)??)
    };
    let began = Instant::now();
    let mut errors = BTreeMap::new();
    while began.elapsed() < 3 * TIMEOUT {
        for (id, (_, address)) in &config.replicas {
            match ask(address) {
                Ok(Answer::Invalid(reason)) => return Err(reason.into()),
                Ok(answer) => return Ok(answer),
                Err(error) => errors.insert(id, error.to_string()),
            };
        }
        thread::sleep(Duration::from_millis(100));
    }
    Err(format!("the call may or may not have succeeded: {errors:?}").into())
}

fn read_config() -> Result<Config> {
    // Some editors begin a file with a byte order mark.
    Ok(serde_json::from_str(fs::read_to_string("tally.json")?.trim_start_matches('\u{feff}'))?)
}

fn main() -> Result<()> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("info"));
    let config = read_config().map_err(|why| format!("cannot read tally.json: {why}"))?;
    let arguments = Vec::from_iter(env::args().skip(1));
    let answer = match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["init", id] => {
            let identity = Identity { cluster: config.cluster.parse()?, replica: id.parse()? };
            return Ok(DiskStorage::create(format!("data/{}", identity.replica), identity)?);
        }
        ["run", id] => return run(&config, id.parse()?),
        ["add", amount] => {
            let amount = amount.parse()?;
            let Answer::Session(session) = call(&config, Call::Write(Request::OpenSession))? else {
                return Err("the cluster has opened no session".into());
            };
            call(&config, Call::Write(Request::Add { session, sequence: 1, amount }))?
        }
        ["sum"] => call(&config, Call::Read)?,
        ["voters", ref ids @ ..] => {
            let voters = ids.iter().map(|id| Ok(id.parse()?)).collect::<Result<_>>()?;
            call(&config, Call::SetVoters(voters))?
        }
        _ => return Err("pass init ID, run ID, add AMOUNT, sum, or voters ID...".into()),
    };
    println!("{answer:?}");
    Ok(())
}
