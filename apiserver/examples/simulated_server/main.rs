//! The real lease API in virtual time, for the simulated crawls in benches/simulation.
//!
//! Each line of the input is a [`Step`] in JSON. The server answers it with one line, which lists what its responses
//! have sent since the last step. Time stands still between two steps, and everything runs in one thread.

mod clock;
mod cluster;
mod server;
mod store;

use std::io::{Write, stdin, stdout};
use std::time::Duration;

use runtime_kit::clock::Clock;
use serde::Deserialize;

use crate::clock::VirtualClock;
use crate::server::{Command, Server};

/// Paused time advances only when every task waits, so this sleep ends after all the work that a step has caused.
const SETTLING_TIME: Duration = Duration::from_millis(1);

#[derive(Deserialize)]
struct Step {
    /// The time since the start at which the commands arrive.
    milliseconds: u64,
    commands: Vec<Command>,
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() -> anyhow::Result<()> {
    let clock = VirtualClock::start();
    let mut server = Server::start(clock).await?;
    for line in stdin().lines() {
        let step: Step = serde_json::from_str(&line?)?;
        let arrival = Duration::from_millis(step.milliseconds);
        clock.sleep(arrival.saturating_sub(clock.elapsed())).await;
        for command in step.commands {
            server.carry_out(command)?;
        }
        clock.sleep(SETTLING_TIME).await;
        let mut answer = serde_json::to_vec(&server.take_parts())?;
        answer.push(b'\n');
        stdout().write_all(&answer)?;
    }
    Ok(())
}
