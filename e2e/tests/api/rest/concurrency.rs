//! Locks and elections over REST, compared with etcd.

use crate::api::rest::{
    ServerPair,
    http::{HttpRequest, comparable},
};

#[test]
fn locks_and_elections_match_etcd() {
    let pair = ServerPair::start(&[]);
    for lease in [1001, 1002] {
        let grant = format!(r#"{{"ID":"{lease}","TTL":"600"}}"#);
        pair.json("/v3/lease/grant", &grant);
    }

    let lock = pair.json("/v3/lock/lock", r#"{"name":"YQ==","lease":"1001"}"#);
    let unlock = format!(r#"{{"key":{}}}"#, lock["key"]);
    for _ in 0..2 {
        pair.json("/v3/lock/unlock", &unlock);
    }
    pair.json("/v3/lock/lock", r#"{"name":"YQ==","lease":"77"}"#);

    let campaign = r#"{"name":"ZQ==","lease":"1001","value":"dg=="}"#;
    let won = pair.json("/v3/election/campaign", campaign);
    let mut observed = pair
        .ports()
        .map(|port| HttpRequest::post("/v3/election/observe", r#"{"name":"ZQ=="}"#).open(port));
    let mut next = || {
        let [etcd, cairn] = &mut observed;
        let etcd = etcd.line().unwrap();
        let cairn = cairn.line().unwrap();
        assert_eq!(comparable(&cairn), comparable(&etcd));
        cairn
    };
    assert!(next().contains("dg=="));

    let leader = &won["leader"];
    let proclaim = format!(r#"{{"leader":{leader},"value":"dw=="}}"#);
    pair.json("/v3/election/proclaim", &proclaim);
    assert!(next().contains("dw=="));
    pair.json("/v3/election/leader", r#"{"name":"ZQ=="}"#);

    let resign = format!(r#"{{"leader":{leader}}}"#);
    for _ in 0..2 {
        pair.json("/v3/election/resign", &resign);
    }

    // The election has no leader now.
    for (path, body) in [
        ("/v3/election/leader", r#"{"name":"ZQ=="}"#),
        ("/v3/election/proclaim", proclaim.as_str()),
        ("/v3/election/proclaim", "{}"),
        ("/v3/election/resign", "{}"),
    ] {
        pair.compare(HttpRequest::post(path, body));
    }
}
