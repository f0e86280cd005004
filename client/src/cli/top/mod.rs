//! `holdfast top`: shows the cluster on one screen, updated every second. Always restores the
//! terminal on exit.
//!
//! ```text
//! sources ─► Sample ─► Screen (tables, rates, order) ─► draw ─► terminal
//! keys    ────────────────┘
//! ```

mod draw;
pub(super) mod metrics;
mod screen;

use std::{
    io::{self, IsTerminal as _},
    pin::pin,
    time::Duration,
};

use clap::Args;
use crossterm::event::{Event, EventStream};
use futures::StreamExt as _;
use holdfast_proto::v1;
use http::Uri;
use ratatui::DefaultTerminal;
use tokio::time::{Instant, MissedTickBehavior};

use self::{
    metrics::{Metrics, NodeCounters},
    screen::{KeyAction, Screen},
};
use super::{Outcome, check, failure::Failure};
use crate::{Client, Error, transport::deadline::now};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(super) struct TopArguments {
    /// Admin addresses (HOST:PORT, plain HTTP) to read request metrics from. Separate several with
    /// commas, or repeat the option
    #[arg(long, value_name = "URL", value_delimiter = ',', value_parser = metrics::page)]
    pub(super) metrics: Vec<Uri>,
}

/// The sources that are polled every second.
struct Sources<'c> {
    client: &'c Client,
    metrics: Metrics,
}

/// The results of one poll.
struct Sample {
    began: Instant,
    cluster: Result<(v1::StatusResponse, Vec<v1::Upstream>), Error>,
    counters: Vec<(String, Result<NodeCounters, String>)>,
}

pub(super) async fn top(client: &Client, arguments: TopArguments) -> Result<Outcome, Failure> {
    if !io::stdout().is_terminal() {
        let message = "`top` needs a terminal; in scripts, use `cluster status` or `check`";
        return Err(Failure::Usage {
            field: None,
            message: message.to_owned(),
        });
    }
    let sources = Sources {
        client,
        metrics: Metrics::new(arguments.metrics),
    };
    // `try_init` installs a panic hook that restores the terminal.
    let result = match ratatui::try_init() {
        Ok(mut terminal) => watch(&sources, &mut terminal).await,
        Err(error) => Err(error),
    };
    let restored = ratatui::try_restore();
    result.and(restored)?;
    Ok(Outcome::Ok)
}

async fn watch(sources: &Sources<'_>, terminal: &mut DefaultTerminal) -> io::Result<()> {
    let mut screen = Screen::new();
    let mut events = EventStream::new();
    let mut shutdown = pin!(shutdown_signal());
    let mut sampling = pin!(sources.sample(now()));
    // Redraws the age of the data while no node responds.
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        terminal.draw(|frame| draw::draw(&screen, now(), frame))?;
        tokio::select! {
            event = events.next() => match event {
                Some(Ok(Event::Key(key))) if screen.press(key) == KeyAction::Quit => return Ok(()),
                // Other events, such as a resize, only cause a redraw.
                Some(Ok(_)) => {}
                Some(Err(error)) => return Err(error),
                // The terminal's input is closed.
                None => return Ok(()),
            },
            sample = &mut sampling => {
                sampling.set(sources.sample(sample.began + POLL_INTERVAL));
                screen.update(sample);
            }
            _ = ticks.tick() => {}
            result = &mut shutdown => return result,
        }
    }
}

impl Sources<'_> {
    /// Waits until `at`, then polls all sources.
    async fn sample(&self, at: Instant) -> Sample {
        tokio::time::sleep_until(at).await;
        let began = now();
        let cluster = check::observe(self.client);
        let (cluster, counters) = tokio::join!(cluster, self.metrics.read());
        Sample {
            began,
            cluster,
            counters,
        }
    }
}

/// Waits for a termination signal. In raw mode Ctrl-C is a key event, so SIGINT comes only from
/// another process.
#[cfg(unix)]
async fn shutdown_signal() -> io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};

    let mut terminated = signal(SignalKind::terminate())?;
    let mut hung_up = signal(SignalKind::hangup())?;
    tokio::select! {
        result = tokio::signal::ctrl_c() => result,
        _ = terminated.recv() => Ok(()),
        _ = hung_up.recv() => Ok(()),
    }
}

#[cfg(not(unix))]
async fn shutdown_signal() -> io::Result<()> {
    tokio::signal::ctrl_c().await
}
