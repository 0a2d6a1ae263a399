//! A cluster in one process for you to play with. It reads commands from the terminal or from a
//! pipe.

mod playground;
mod store;

use clap::Parser;
use playground::{Command, Playground};
use rustyline::DefaultEditor;
use rustyline::error::ReadlineError;
use std::error::Error;
use std::io::{IsTerminal, Write, stdin, stdout};
use std::process::ExitCode;
use std::time::Instant;

fn main() -> Result<ExitCode, Box<dyn Error>> {
    env_logger::init();
    let mut playground = Playground::start();
    writeln!(stdout(), "3 nodes run in this process; `help` lists the commands")?;
    let mut editor = DefaultEditor::new()?;
    let mut has_failed = false;
    loop {
        let line = match editor.readline("> ") {
            Ok(line) => line,
            Err(ReadlineError::Eof | ReadlineError::Interrupted) => "quit".to_string(),
            Err(error) => return Err(error.into()),
        };
        editor.add_history_entry(&line)?;
        if !stdin().is_terminal() {
            // Echo the command, so that the output makes sense on its own.
            writeln!(stdout(), "> {line}")?;
        }
        match run(&mut playground, &line) {
            Ok(answer) => writeln!(stdout(), "{answer}")?,
            Err(error) => {
                has_failed = true;
                writeln!(stdout(), "{error}")?;
            }
        }
        if line.trim() == "quit" {
            break;
        }
    }
    Ok(if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Runs the command in `line`, and returns the text to print.
fn run(playground: &mut Playground, line: &str) -> Result<String, Box<dyn Error>> {
    let words = shell_words::split(line)?;
    if words.is_empty() {
        return Ok(String::new());
    }
    let command = match Command::try_parse_from(words) {
        Ok(command) => command,
        Err(help) if !help.use_stderr() => return Ok(help.to_string().trim_end().to_string()),
        Err(error) => return Err(error.to_string().trim_end().into()),
    };
    let began = Instant::now();
    let answer = playground.run(command)?;
    let seconds = began.elapsed().as_secs_f64();
    let leader = match playground.leader() {
        Some((id, term)) => format!("node {id} leads term {term}"),
        None => "no leader".to_string(),
    };
    Ok(format!("{answer}  [{seconds:.2} s, {leader}]"))
}
