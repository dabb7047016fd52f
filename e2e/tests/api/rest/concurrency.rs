//! Locks and elections over REST, compared with etcd.

use crate::api::rest::{
    ServerPair,
    http::{HttpRequest, normalized},
};

#[test]
fn locks_and_elections_match_etcd() {
    let pair = ServerPair::start(&[]);
    for lease in [1001, 1002] {
        let grant = format!(r#"{{"ID":"{lease}","TTL":"600"}}"#);
        pair.compare_post("/v3/lease/grant", &grant);
    }

    // Take the lock `a` (`YQ==` in base64), unlock it twice, and try to lock it with a lease that does not exist.
    let lock = pair.compare_post("/v3/lock/lock", r#"{"name":"YQ==","lease":"1001"}"#);
    let unlock = format!(r#"{{"key":{}}}"#, lock["key"]);
    for _ in 0..2 {
        pair.compare_post("/v3/lock/unlock", &unlock);
    }
    pair.compare_post("/v3/lock/lock", r#"{"name":"YQ==","lease":"77"}"#);

    // Win the election `e` (`ZQ==`) with the value `v` (`dg==`). An observer sees that value.
    let campaign = r#"{"name":"ZQ==","lease":"1001","value":"dg=="}"#;
    let campaign_response = pair.compare_post("/v3/election/campaign", campaign);
    let mut observer_streams = pair
        .ports()
        .map(|port| HttpRequest::post("/v3/election/observe", r#"{"name":"ZQ=="}"#).open(port));
    let mut next_observed = || {
        let [etcd, cairn] = &mut observer_streams;
        let etcd = etcd.line().unwrap();
        let cairn = cairn.line().unwrap();
        assert_eq!(normalized(&cairn), normalized(&etcd));
        cairn
    };
    assert!(next_observed().contains("dg=="));

    // The observer also sees the proclaimed value `w` (`dw==`).
    let leader = &campaign_response["leader"];
    let proclaim = format!(r#"{{"leader":{leader},"value":"dw=="}}"#);
    pair.compare_post("/v3/election/proclaim", &proclaim);
    assert!(next_observed().contains("dw=="));
    pair.compare_post("/v3/election/leader", r#"{"name":"ZQ=="}"#);

    // Resign twice: the second call finds the leader key gone.
    let resign = format!(r#"{{"leader":{leader}}}"#);
    for _ in 0..2 {
        pair.compare_post("/v3/election/resign", &resign);
    }

    // After the resignation there is no leader, so these calls fail.
    for (path, body) in [
        ("/v3/election/leader", r#"{"name":"ZQ=="}"#),
        ("/v3/election/proclaim", proclaim.as_str()),
        ("/v3/election/proclaim", "{}"),
        ("/v3/election/resign", "{}"),
    ] {
        pair.compare(HttpRequest::post(path, body));
    }
}
