//! The course of a run: the cluster forms, the workloads or the scenario run, the faults end, and
//! the cluster converges.

use std::time::Duration;

use futures::future::{join, join_all};
use tokio::time::{sleep, timeout};

use super::Case;
use crate::{
    faults::nemesis,
    scenarios,
    workloads::{self, Phases, Registration},
    world::{FaultKind, Plan, Script, Setup, World},
};

/// The end of a run has no faults, so that clients also see the cluster recover.
const RECOVERY_TIME: Duration = Duration::from_secs(5);
/// The time that a workload has to finish its requests, and again to verify.
const WORKLOAD_TIMEOUT: Duration = Duration::from_secs(60);
const SCENARIO_TIMEOUT: Duration = Duration::from_mins(20);
/// Bounds the start of nodes. Waits for the cluster have shorter limits of their own.
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(3);
/// A seed with fewer successful requests has checked too little.
const SUCCESSES_MIN: u64 = 10;

/// Builds the machines, and returns the run's main task and the names of its workloads.
pub(super) fn prepare(case: &Case, world: World) -> (Script, Vec<String>) {
    let (setup, script, names) = match case {
        Case::Seed { workload, .. } => match workload.as_deref().and_then(workloads::solo) {
            Some(solo) => solo_run(world, solo),
            None => random_run(world, workload.as_deref()),
        },
        Case::Scenario { name, .. } => scripted_run(world, name),
    };
    world.trace(format_args!("{names:?} on {:?}", setup.plan));
    world.build_machines(setup);
    let main = async move {
        world.prepare_hardware();
        let plan = world.plan();
        let form = async {
            join_all((0..plan.voters + plan.learners).map(|node| world.start(node))).await;
            world.settle().await;
        };
        within(world, RECOVERY_TIMEOUT, "forming the cluster", form).await;
        script.await;
        for node in 0..plan.node_count() {
            world.add(
                "cluster.lost_writes",
                world.machine(node).disk().lost_writes(),
            );
        }
    };
    (Box::pin(main), names)
}

fn random_run(world: World, only: Option<&str>) -> (Setup, Script, Vec<String>) {
    let mut setup = Setup::new(Plan::random(world));
    world.set_plan(setup.plan.clone());
    let chosen = choose_workloads(world, only);
    let phases = chosen.iter().map(|one| (one.build)(&mut setup, world));
    let phases: Vec<Phases> = phases.collect();
    if !setup.has_upstreams() {
        let faults = &mut setup.plan.faults;
        faults.retain(|&kind| kind != FaultKind::UpstreamOutage);
    }
    if setup.plan.faults.is_empty() {
        setup.plan.faults.push(FaultKind::Crash);
    }
    let names = chosen.iter().map(|one| one.name.to_owned()).collect();
    (setup, Box::pin(run_workloads(world, phases)), names)
}

fn choose_workloads(world: World, only: Option<&str>) -> Vec<&'static Registration> {
    let first = workloads::ALL[world.index(workloads::ALL.len())].name;
    let share = world.pick(&[0.15, 0.3, 0.5]);
    let is_chosen = |one: &&Registration| match only {
        Some(name) => one.name == name,
        None => one.name == first || world.chance(share),
    };
    workloads::ALL.iter().filter(is_chosen).collect()
}

async fn run_workloads(world: World, phases: Vec<Phases>) {
    let phases = phases.into_iter().map(|one| (one.run, one.verify));
    let (runs, verifications): (Vec<_>, Vec<_>) = phases.unzip();
    let duration = world.plan().duration;
    let faults = async {
        _ = timeout(duration - RECOVERY_TIME, nemesis::run(world)).await;
        let recover = async {
            world.end_all_faults().await;
            world.check_liveness().await;
        };
        join(recover, sleep(RECOVERY_TIME)).await;
        world.set_running(false);
    };
    world.set_running(true);
    // Separate tasks, so that a wake-up polls only one workload.
    let runs = join_all(runs.into_iter().map(tokio::task::spawn_local));
    let limit = duration + WORKLOAD_TIMEOUT;
    within(world, limit, "the workloads", join(faults, runs)).await;
    world.settle().await;
    let verify = join_all(verifications);
    within(world, WORKLOAD_TIMEOUT, "verification", verify).await;

    let (faults, successes) = (world.faults().len(), world.counted("requests.ok"));
    if faults == 0 || successes < SUCCESSES_MIN {
        world.violation(format_args!(
            "the run checked too little: {faults} faults and {successes} successful requests"
        ));
    }
}

fn scripted_run(world: World, name: &str) -> (Setup, Script, Vec<String>) {
    let scenario = scenarios::all().find(|one| one.name == name);
    let scenario = scenario.expect("the command line accepts only known scenarios");
    let mut setup = Setup::new(Plan::calm());
    let script = (scenario.build)(&mut setup, world);
    (setup, Box::pin(run_script(world, script)), Vec::new())
}

fn solo_run(world: World, workload: &Registration) -> (Setup, Script, Vec<String>) {
    let mut setup = Setup::new(Plan::calm());
    let Phases { run, verify } = (workload.build)(&mut setup, world);
    let script = async move {
        run_script(world, run).await;
        within(world, WORKLOAD_TIMEOUT, "verification", verify).await;
    };
    (setup, Box::pin(script), vec![workload.name.to_owned()])
}

async fn run_script(world: World, script: Script) {
    world.set_running(true);
    within(world, SCENARIO_TIMEOUT, "the script", script).await;
    world.set_running(false);
    within(world, RECOVERY_TIMEOUT, "recovery", world.end_all_faults()).await;
    world.settle().await;
}

async fn within(world: World, limit: Duration, what: &str, phase: impl Future) {
    if timeout(limit, phase).await.is_err() {
        world.violation(format_args!("{what} did not finish within {limit:?}"));
    }
}
