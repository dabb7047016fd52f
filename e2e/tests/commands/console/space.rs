//! When the page of space repeats its scan.

use e2e::{Kind, Server};

use super::{Tab, attribute_before};
use crate::{
    clients::mcp::{store::StoreClient, wait_until},
    commands::inspect::{Ended, cairn},
};

fn fill(store: &StoreClient, prefix: &str, count: usize, value_bytes: usize) -> i64 {
    let keys: Vec<_> = (0..count).map(|n| format!("{prefix}{n:04}")).collect();
    let keys: Vec<_> = keys.iter().map(String::as_str).collect();
    let put = |keys| store.put(keys, &vec![7; value_bytes], 0);
    keys.chunks(50).map(put).max().unwrap()
}

/// The page, once it has the result of a scan.
fn measured(tab: &Tab) -> String {
    let mut page = String::new();
    wait_until("the scan has ended", || {
        page = tab.get("/space");
        page.contains("scan-age")
    });
    page
}

/// Waits for a scan at this revision. After a slow scan, the console keeps its result for a while.
fn measured_at(tab: &Tab, revision: i64) -> String {
    let age = format!(" ago, at revision {revision}.");
    wait_until("the scan is repeated", || measured(tab).contains(&age));
    measured(tab)
}

#[test]
fn scan_is_repeated_after_large_writes_and_deletions() {
    for kind in [Kind::Cairn, Kind::Etcd] {
        let folder = tempfile::tempdir().unwrap();
        let server = Server::start(kind, folder.path(), &[]);
        let (store, tab) = (StoreClient::new(server.url()), Tab::open(server.url(), &[]));
        assert!(measured(&tab).contains("No keys here"));

        let filled = fill(&store, "order:", 200, 1000);
        assert!(measured_at(&tab, filled).contains("/space?prefix=order:\""));
        store.put(&["small"], b"change", 0);
        assert!(measured(&tab).contains(&format!("at revision {filled}.")));

        let flooded = fill(&store, "flood_", 50, 1000);
        assert!(measured_at(&tab, flooded).contains("/space?prefix=flood_\""));
        Ended::of(&mut cairn(server.url(), "del --prefix order:")).assert(0, &[]);
        assert!(measured_at(&tab, flooded + 1).contains(" in 51 keys"));
    }
}

#[test]
fn open_page_reloads_when_a_small_prefix_raises_nospace() {
    const VALUE_BYTES: usize = 20_000;
    let put = |server: &Server, key: &str| {
        let line = format!("put {key} {}", "x".repeat(VALUE_BYTES));
        Ended::of(&mut cairn(server.url(), &line)).code == 0
    };
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--quota-backend-bytes=4000000"];
    let server = Server::start(Kind::Cairn, folder.path(), &flags);
    let (store, tab) = (StoreClient::new(server.url()), Tab::open(server.url(), &[]));
    for part in 0..19 {
        fill(&store, &format!("order:{part:02}"), 10, VALUE_BYTES);
    }
    fill(&store, "order:19", 3, VALUE_BYTES);
    let live = attribute_before(&measured(&tab), "data-live", "scan-age");

    let accepted = (0..).take_while(|n| put(&server, &format!("new:{n}")));
    // These writes alone are too small for a new scan.
    assert!((2..9).contains(&accepted.count()));
    wait_until("the page reloads", || {
        tab.get(&live).contains("data-reload")
    });
    assert!(measured(&tab).contains("/space?prefix=new:\""));
}
