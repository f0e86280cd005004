//! The gauges of the memory limit, and of each budget and its use.

use holdfast_net::resources;
use holdfast_telemetry::metrics::Registrar;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{family::Family, gauge::Gauge},
};

use super::{ScrapeSources, signed};

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct BudgetLabel {
    budget: &'static str,
}

pub(in crate::admin) fn register(add: &mut Registrar, sources: ScrapeSources<'_>) {
    let budgets = sources.replicas.memory_budget();
    let limit: Gauge = add.bytes("memory_limit", "Memory limit that the budgets derive from");
    limit.set(signed(budgets.limit));
    if let Some(bytes) = resources::resident_bytes() {
        let resident: Gauge = add.bytes("memory_resident", "Resident memory of the process");
        resident.set(signed(bytes));
    }

    let sizes: Family<BudgetLabel, Gauge> = add.bytes("memory_budget", "Size of a memory budget");
    for (budget, bytes) in budgets.by_name() {
        let label = BudgetLabel { budget };
        sizes.get_or_create(&label).set(signed(bytes));
    }

    let used: Family<BudgetLabel, Gauge> =
        add.bytes("memory_budget_used", "Memory in use within a budget");
    let of_node = [
        ("watch_queues", sources.load.watch_bytes()),
        ("requests", sources.load.request_bytes_used()),
        ("responses", sources.load.answer_bytes()),
        ("disk_reads", sources.load.disk_read_bytes()),
        ("read_tracking", sources.refresher.access_times().bytes()),
        ("client_tracking", sources.tracker.bytes()),
    ];
    for (budget, bytes) in sources.replicas.memory_used().into_iter().chain(of_node) {
        let label = BudgetLabel { budget };
        used.get_or_create(&label).set(signed(bytes));
    }
}
