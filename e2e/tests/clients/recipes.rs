//! Runs the recipes of `docs/applications/recipes.md` in all languages, against Cairn and against real etcd.
//!
//! The languages share one server and compete with each other. This shows that they agree on the key layout, and saves
//! time, because they all wait for lease expiry at once. Start reading in `driver.rs`.

mod driver;
mod faults;
mod pages;
#[path = "../../recipes/drivers/driver.rs"]
mod rust;
mod store;
mod stories;

use std::thread;

use driver::{Driver, Language, STEP_TIMEOUT};
use e2e::{Kind, Server};
use store::StoreClient;

/// A TTL in seconds that never runs out during a test.
const LONG_TTL: i64 = 600;
/// A TTL that tests wait for. On a busy machine such a lease can expire at any time, and the tests allow for that.
const SHORT_TTL: i64 = 3;

/// The driver of the language under test, a rival driver in another language, and the test's own client.
#[derive(Clone, Copy)]
struct LanguagePair<'a> {
    store: &'a StoreClient,
    driver: &'a Driver,
    rival: &'a Driver,
}

impl LanguagePair<'_> {
    /// A name for a lock, a queue or a service that no other scenario or language uses.
    fn name(&self, scenario: &str) -> String {
        format!("{scenario}-{:?}", self.driver.language)
    }
}

/// Gives each driver a rival in another language: driver `n` gets rival `n + 1`, and the last gets the first.
fn pair_languages<'a>(
    store: &'a StoreClient,
    drivers: &'a [Driver],
    rivals: &'a [Driver],
) -> Vec<LanguagePair<'a>> {
    drivers
        .iter()
        .zip(rivals.iter().cycle().skip(1))
        .map(|(driver, rival)| LanguagePair {
            store,
            driver,
            rival,
        })
        .collect()
}

/// Runs all scenarios in all languages against one server of this kind.
fn run_all(kind: Kind) {
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server::start(kind, folder.path(), &[]);
    let url = server.url().to_owned();
    let start = |role: &str| {
        Language::ALL.map(|language| {
            let log = folder.path().join(format!("{language:?}-{role}.log"));
            Driver::start(language, &url, &log)
        })
    };
    // Each language has two processes. The "faulty" one is paused and killed, and the "steady" one keeps running.
    let steady_drivers = start("steady");
    let faulty_drivers = start("faulty");

    let store = &StoreClient::connect(&url);
    // This scenario counts the server's watch streams, so it runs before all others.
    for pair in pair_languages(store, &steady_drivers, &steady_drivers) {
        stories::watches_are_closed(pair, &url);
    }

    thread::scope(|scope| {
        for pair in pair_languages(store, &faulty_drivers, &steady_drivers) {
            scope.spawn(move || faults::pause_and_kill(pair));
        }
        for pair in pair_languages(store, &steady_drivers, &steady_drivers) {
            scope.spawn(move || faults::leases_are_renewed(pair));
            scope.spawn(move || {
                stories::lock(pair);
                stories::election(pair);
                stories::work_queue(pair);
                stories::config(pair);
                stories::registry(pair);
            });
        }
        stories::all_share_a_lock(store, &steady_drivers);
        stories::all_share_a_queue(store, &steady_drivers);
        run_example(store, &url, folder.path());
    });

    // This scenario kills the server, so it runs last.
    faults::outage(
        &pair_languages(store, &steady_drivers, &steady_drivers),
        &mut server,
    );
}

/// Runs the Python example at the top of `docs/applications/recipes.md`.
fn run_example(store: &StoreClient, url: &str, folder: &std::path::Path) {
    let mut example = driver::python("python/example.py");
    example.args(url.trim_start_matches("http://").split(':'));
    let output = crate::clients::libraries::run(example, folder, STEP_TIMEOUT);
    assert!(
        output.starts_with("written with the fencing token "),
        "{output}"
    );
    assert!(output.ends_with("{'workers': '1'}\n"), "{output}");
    // The key has version 1, so it was written once. The lock is released.
    assert_eq!(store.get("invoices/42"), Some(("sent".to_owned(), 1)));
    assert!(store.list("locks/billing/").is_empty());
}

#[test]
#[ignore = "needs Node and Java: make full SHARD=languages"]
fn all_languages_against_cairn() {
    run_all(Kind::Cairn);
}

#[test]
#[ignore = "needs Node and Java: make full SHARD=languages"]
fn all_languages_against_etcd() {
    run_all(Kind::Etcd);
}
