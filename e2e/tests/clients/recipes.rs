//! Runs the recipes of `docs/applications/recipes.md` in all languages, against Cairn and against real etcd.
//!
//! The languages share one server and compete with each other. This shows that they agree on the key layout, and they
//! wait for their leases to expire at the same time. Start reading in `driver.rs`.

mod driver;
mod faults;
mod pages;
#[path = "../../recipes/drivers/driver.rs"]
mod rust;
mod store;
mod stories;

use std::thread;

use driver::{Driver, LIMIT, Language};
use e2e::{Kind, Server};
use store::Store;

/// A TTL that never runs out during a test.
const LONG: i64 = 600;
/// A TTL that tests wait for. On a busy machine such a lease can expire at any time, and the tests allow for that.
const SHORT: i64 = 3;

/// The language under test, and a rival in another language.
#[derive(Clone, Copy)]
struct Pair<'a> {
    store: &'a Store,
    own: &'a Driver,
    rival: &'a Driver,
}

impl Pair<'_> {
    /// A name for a lock, a queue or a service that no other story or language uses.
    fn name(&self, story: &str) -> String {
        format!("{story}-{:?}", self.own.language)
    }
}

/// Pairs each of `own` with the next language of `rivals`.
fn pairs<'a>(store: &'a Store, own: &'a [Driver], rivals: &'a [Driver]) -> Vec<Pair<'a>> {
    let both = own.iter().zip(rivals.iter().cycle().skip(1));
    both.map(|(own, rival)| Pair { store, own, rival })
        .collect()
}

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
    let (steady, faulty) = (start("steady"), start("faulty"));
    let store = &Store::connect(&url);
    for pair in pairs(store, &steady, &steady) {
        stories::watches_are_closed(pair, &url);
    }
    thread::scope(|scope| {
        for pair in pairs(store, &faulty, &steady) {
            scope.spawn(move || faults::pause_and_kill(pair));
        }
        for pair in pairs(store, &steady, &steady) {
            scope.spawn(move || faults::leases_are_renewed(pair));
            scope.spawn(move || {
                stories::lock(pair);
                stories::election(pair);
                stories::work_queue(pair);
                stories::config(pair);
                stories::registry(pair);
            });
        }
        stories::all_share_a_lock(store, &steady);
        stories::all_share_a_queue(store, &steady);
        run_example(store, &url, folder.path());
    });
    faults::outage(&pairs(store, &steady, &steady), &mut server);
}

/// Runs the example at the top of the page.
fn run_example(store: &Store, url: &str, folder: &std::path::Path) {
    let mut example = driver::python("python/example.py");
    example.args(url.trim_start_matches("http://").split(':'));
    let output = crate::clients::libraries::run(example, folder, LIMIT);
    assert!(
        output.starts_with("written with the fencing token "),
        "{output}"
    );
    assert!(output.ends_with("{'workers': '1'}\n"), "{output}");
    assert_eq!(store.get("invoices/42"), Some(("sent".to_owned(), 1)));
    assert!(store.list("locks/billing/").is_empty());
}

#[test]
fn all_languages_against_cairn() {
    run_all(Kind::Cairn);
}

#[test]
fn all_languages_against_etcd() {
    run_all(Kind::Etcd);
}
