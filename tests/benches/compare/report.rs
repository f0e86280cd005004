//! Formats the measurements as Markdown tables and SVG charts.

use std::{fmt::Write as _, path::Path};

use holdfast_client::cli::bench::load::Measured;
use plotters::prelude::*;

use crate::{ROUNDS, TIME, VALUE_BYTES};

/// One server's rounds.
pub(crate) struct Row {
    name: String,
    rounds: Vec<Measured>,
}

/// What a chart shows of each measurement.
#[derive(Clone, Copy)]
pub(crate) enum What {
    Calls,
    P99,
    ServerCpu,
}

impl What {
    fn of(self, measured: &Measured) -> f64 {
        match self {
            Self::Calls => measured.per_second(),
            Self::P99 => measured.at(0.99).as_secs_f64() * 1e3,
            Self::ServerCpu => cpu(measured),
        }
    }

    fn unit(self) -> &'static str {
        match self {
            Self::Calls => "a second",
            Self::P99 => "ms",
            Self::ServerCpu => "µs a call",
        }
    }
}

/// In µs a call.
fn cpu(measured: &Measured) -> f64 {
    measured.cpu_per_call().unwrap_or_default().as_secs_f64() * 1e6
}

#[derive(Default)]
pub(crate) struct Report {
    text: String,
    /// What was compared, what is aimed at, and what was found.
    goals: Vec<[String; 3]>,
    /// By the names of their files.
    charts: Vec<(String, String)>,
}

impl Row {
    pub(crate) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            rounds: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, round: Measured) {
        self.rounds.push(round);
    }

    pub(crate) fn per_second(&self) -> f64 {
        self.median(Measured::per_second)
    }

    /// Of the servers, in µs a call.
    pub(crate) fn cpu(&self) -> f64 {
        self.median(cpu)
    }

    /// Below which such a part of the calls stayed, in ms.
    pub(crate) fn ms(&self, quantile: f64) -> f64 {
        self.median(|round| round.at(quantile).as_secs_f64() * 1e3)
    }

    /// Of the rounds.
    fn median(&self, of: impl Fn(&Measured) -> f64) -> f64 {
        let mut all: Vec<f64> = self.rounds.iter().map(of).collect();
        all.sort_by(f64::total_cmp);
        all.get(all.len() / 2).copied().unwrap_or_default()
    }
}

impl Report {
    pub(crate) fn goal(&mut self, what: &str, aim: &str, found: String) {
        println!("{what}: {aim}: {found}");
        self.goals.push([what, aim, &found].map(str::to_owned));
    }

    pub(crate) fn table(&mut self, title: &str, rows: &[Row]) {
        let mut table = format!(
            "\n## {title}\n\n| | calls per second | relative to first row | p50 | p99 | server CPU per call |\n|--|--|--|--|--|--|\n"
        );
        let first = rows.first().map_or(1.0, Row::per_second);
        for row in rows {
            let _ = writeln!(
                table,
                "| {} | {:.0} | {:.2} | {:.2} ms | {:.2} ms | {:.1} µs |",
                row.name,
                row.per_second(),
                row.per_second() / first,
                row.ms(0.5),
                row.ms(0.99),
                row.cpu()
            );
        }
        print!("{table}");
        self.text += &table;
    }

    /// A table of another kind.
    pub(crate) fn lines(&mut self, title: &str, columns: &[&str], rows: &[Vec<String>]) {
        let mut table = format!(
            "\n## {title}\n\n| {} |\n|{}\n",
            columns.join(" | "),
            "--|".repeat(columns.len())
        );
        for row in rows {
            let _ = writeln!(table, "| {} |", row.join(" | "));
        }
        print!("{table}");
        self.text += &table;
    }

    /// What was measured against `over`, of which there is more to the right.
    pub(crate) fn chart(
        &mut self,
        (title, file): (&str, &str),
        over: &str,
        what: What,
        lines: &[(&str, Vec<(usize, Measured)>)],
    ) {
        let values: Vec<(&str, Vec<(f64, f64)>)> = lines
            .iter()
            .map(|(name, line)| {
                let point = |(at, measured): &(usize, Measured)| (*at as f64, what.of(measured));
                (*name, line.iter().map(point).collect())
            })
            .collect();
        println!("\n## {title}\n");
        for (name, line) in &values {
            println!("{name}: {line:.1?}");
        }
        let drawn = draw(title, (over, what.unit()), &values);
        let _ = writeln!(self.text, "\n## {title}\n\n![{title}]({file}.svg)");
        self.charts.push((format!("{file}.svg"), drawn));
    }

    fn goals(&self) -> String {
        let mut table = "\n## Goals\n\n| | goal | measured |\n|--|--|--|\n".to_owned();
        for goal in &self.goals {
            let _ = writeln!(table, "| {} |", goal.join(" | "));
        }
        table
    }

    pub(crate) fn write(&self) -> anyhow::Result<()> {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/benchmarks");
        std::fs::create_dir_all(&directory)?;
        for (file, drawn) in &self.charts {
            std::fs::write(directory.join(file), drawn)?;
        }
        std::fs::write(
            directory.join("results.md"),
            format!("{}{}{}", introduction(), self.goals(), self.text),
        )?;
        Ok(())
    }
}

fn introduction() -> String {
    format!(
        "# Benchmark results\n\n\
         Generated by `make bench`. All servers and callers share one machine ({}),\n\
         so compare ratios and server CPU rather than absolute rates.\n\n\
         Values are {VALUE_BYTES} bytes. Each server is measured {ROUNDS} times for {} s, alternating with the others, and the tables show\n\
         medians. Server CPU is the user and system time of all of a server's processes. Holdfast and etcd run three nodes,\n\
         and Redis runs a primary with two replicas. All of them sync each write to disk.\n\n\
         **Batched rows are not like for like.** They use Holdfast's Rust client, which sends many calls on one stream.\n\
         Unary rows and etcd use one gRPC call per operation, and Redis writes are not pipelined. The charts use the Rust\n\
         client too. See [Benchmarks](../benchmarks.md) for like-for-like figures, [Bottlenecks](bottlenecks.md) for the\n\
         missed goals, and [Instruction counts](instructions.md) for a replica's hot paths.\n",
        machine(),
        TIME.as_secs()
    )
}

/// Its cores and, where Linux names it, their model.
fn machine() -> String {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let info = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split(": ").nth(1));
    format!("{cores} cores, {}", model.unwrap_or(std::env::consts::ARCH))
}

fn draw(title: &str, (over, unit): (&str, &str), lines: &[(&str, Vec<(f64, f64)>)]) -> String {
    let mut svg = String::new();
    let points = || lines.iter().flat_map(|(_, line)| line);
    let most = points().map(|point| point.1).fold(1.0, f64::max);
    let last = points().map(|point| point.0).fold(1.0, f64::max);
    let first = points().map(|point| point.0).fold(last, f64::min);
    {
        let area = SVGBackend::with_string(&mut svg, (800, 450)).into_drawing_area();
        let drawn = || -> Result<(), Box<dyn std::error::Error + '_>> {
            area.fill(&WHITE)?;
            let mut chart = ChartBuilder::on(&area)
                .caption(title, ("sans-serif", 20))
                .margin(15)
                .x_label_area_size(40)
                .y_label_area_size(70)
                .build_cartesian_2d((first..last).log_scale(), 0.0..most * 1.05)?;
            chart.configure_mesh().x_desc(over).y_desc(unit).draw()?;
            for (n, (name, line)) in lines.iter().enumerate() {
                let color = Palette99::pick(n).to_rgba();
                chart
                    .draw_series(LineSeries::new(line.iter().copied(), color.stroke_width(2)))?
                    .label(*name)
                    .legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], color));
            }
            chart.configure_series_labels().border_style(BLACK).draw()?;
            area.present()?;
            Ok(())
        };
        drawn().expect("drawing into memory does not fail");
    }
    svg
}
