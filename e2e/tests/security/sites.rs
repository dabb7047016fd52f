//! What the service of sites shows and does for a client without a login.

use e2e::{client::channel, sites::Site};
use proto::{
    cairnpb::{
        Rejoin, SiteChange, SiteStatus, SiteStatusRequest, site_change::Change,
        site_client::SiteClient,
    },
    errors::USER_EMPTY,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_without_a_login_learns_only_the_successor_of_a_cluster_that_it_names() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west] = ["east", "west"].map(|name| Site::new(folder.path(), name, 1));
    east.start_primary(&[]);
    west.launch_standby(&[east.remote_flag()]);
    west.wait_until_following(&east, "journal");
    let old_id = east.statuses()[0]["clusterId"].as_str().unwrap().to_owned();
    west.run_ok("standby switchover");
    for command in [
        "user add root:secret",
        "user grant-role root root",
        "auth enable",
    ] {
        west.run_ok(command);
    }

    let mut client = SiteClient::new(channel(&west.urls[0]));
    let mut ask = async |id: &str| {
        let successors_of = id.to_owned();
        let response = client.status(SiteStatusRequest { successors_of }).await;
        response.map(tonic::Response::into_inner)
    };
    assert!(ask("").await.unwrap_err().message().contains(USER_EMPTY));
    assert_eq!(ask("1234").await.unwrap(), SiteStatus::default());
    let mut status = ask(&old_id).await.unwrap();
    assert_eq!(status.forks.pop().unwrap().source, old_id);
    assert_eq!(status, SiteStatus::default());

    let change = Some(Change::Rejoin(Rejoin::default()));
    let refusal = client.change(SiteChange { change }).await.unwrap_err();
    assert!(refusal.message().contains(USER_EMPTY), "{refusal}");
}
