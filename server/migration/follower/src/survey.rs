//! Examines a source without changing it, and finds each reason why it cannot be migrated.

use std::{collections::BTreeSet, time::Duration};

use anyhow::bail;
use bytesize::ByteSize;
use client::{Member, describe_status, is_unanswered};
use cutover::ClusterId;
use futures::future::join_all;
use proto::etcdserverpb::{
    self, AuthRoleListRequest, AuthUserListRequest, MemberListRequest, StatusResponse,
    auth_client::AuthClient, cluster_client::ClusterClient,
};
use serde::Serialize;
use state::version::MIN_CLUSTER;
use tokio::time::sleep;
use x509::X509;

use crate::{Alarm, Source, Voter, alarms_of, check_version, is_nearly_full};

const QUOTA_METRIC: &str = "etcd_server_quota_backend_bytes";
/// Hashes are comparable only if no compaction comes between them. This many rounds are tried.
const HASH_ROUNDS: usize = 5;
const HASH_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Parts of etcd's errors for missing or insufficient credentials.
const AUTH_ERRORS: [&str; 4] = [
    "user name is empty",
    "authentication failed",
    "permission denied",
    "invalid auth token",
];

/// All that is known of a source. A part is missing if a refusal explains why.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Survey {
    /// Its ID.
    pub cluster_id: Option<ClusterId>,
    /// Its members that answer, by name.
    pub members: Vec<MemberReport>,
    /// Its data.
    pub data: Option<Data>,
    /// Its users and roles.
    pub auth: Option<Auth>,
    /// Empty if it can be migrated.
    pub refusals: Vec<Refusal>,
    /// The source, also with the members that only its member list names.
    #[serde(skip)]
    pub source: Source,
}

/// One member of a source.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberReport {
    /// Its name.
    pub name: String,
    /// The URL at which it has answered.
    pub endpoint: String,
    /// `leader`, `voter` or `learner`.
    pub role: &'static str,
    /// Its release of etcd.
    pub version: String,
    /// The size of its database in bytes.
    pub db_size: i64,
    /// The names and addresses in its certificate; `None` without TLS.
    pub certificate_names: Option<Vec<String>>,
}

/// What a source stores.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Data {
    /// The newest revision.
    pub revision: i64,
    /// `None` before the first compaction.
    pub compact_revision: Option<i64>,
    /// The number of keys.
    pub keys: u64,
    /// The number of leases.
    pub leases: usize,
    /// The size of the largest database in bytes.
    pub db_size: i64,
    /// The bytes of a database that are not free.
    pub db_size_in_use: i64,
    /// `None` if the source does not show it, and negative if it has none.
    pub quota_bytes: Option<i64>,
}

/// A source's authentication.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Auth {
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// The number of users.
    pub users: usize,
    /// The number of roles.
    pub roles: usize,
    /// Whether logins get JWTs. `None` if the check had no password to log in with.
    pub uses_jwt: Option<bool>,
}

/// A reason why the source cannot be migrated now.
#[derive(Serialize)]
pub struct Refusal {
    /// A constant name, for scripts.
    pub reason: &'static str,
    /// What was found.
    pub problem: String,
    /// What to do, as sentences.
    pub remedy: &'static str,
}

impl Survey {
    /// Examines a source. With `drop_v2_keys`, keys of the v2 API are no reason to refuse it.
    ///
    /// # Errors
    /// No member answers.
    pub async fn take(source: Source, drop_v2_keys: bool) -> anyhow::Result<Self> {
        let mut survey = Self {
            cluster_id: None,
            members: Vec::new(),
            data: None,
            auth: None,
            refusals: Vec::new(),
            source,
        };
        let mut answers = survey.ask_endpoints().await?;
        if answers.is_empty() || !survey.refusals.is_empty() {
            return Ok(survey);
        }

        if let Err(error) = survey.examine(&mut answers, drop_v2_keys).await {
            survey.refuse_failed_call(error.to_string());
        }
        Ok(survey)
    }

    fn refuse(&mut self, reason: &'static str, problem: String, remedy: &'static str) {
        if !self.refusals.iter().any(|known| known.problem == problem) {
            self.refusals.push(Refusal {
                reason,
                problem,
                remedy,
            });
        }
    }

    fn refuse_failed_call(&mut self, problem: String) {
        if AUTH_ERRORS.iter().any(|text| problem.contains(text)) {
            let remedy = "Log in as a user with the role root: give --user root:PASSWORD, or --cert and --key of that user.";
            self.refuse("NoRootRights", problem, remedy);
        } else {
            let remedy =
                "The cluster must have a quorum, and answer reads. Repair it, and check again.";
            self.refuse("Unavailable", problem, remedy);
        }
    }

    /// The given endpoints that answer, with their statuses.
    async fn ask_endpoints(&mut self) -> anyhow::Result<Vec<Voter>> {
        let Source { client, members } = self.source.clone();
        let results = join_all(members.iter().map(|member| client.status(member))).await;
        let mut answers = Vec::new();
        let mut errors = Vec::new();
        for (member, result) in members.into_iter().zip(results) {
            match result {
                Ok(status) => answers.push(self.voter(member, status)),
                Err(error) => {
                    errors.push((describe_status(&member, &error), is_unanswered(&error)))
                }
            }
        }

        // The member list shows later whether an endpoint that failed is needed.
        let Some(first) = answers.first() else {
            let Some((refusal, _)) = errors.iter().find(|(_, is_unanswered)| !is_unanswered) else {
                let errors: Vec<String> = errors.into_iter().map(|(error, _)| error).collect();
                bail!(
                    "no member answers: {}\nGive client URLs in --from. With TLS, give https:// and --cacert, and \
                     --cert and --key if the members ask for a certificate",
                    errors.join("; ")
                );
            };
            self.refuse_failed_call(refusal.clone());
            return Ok(answers);
        };
        self.cluster_id = Some(first.cluster_id());
        if let Some(other) = answers
            .iter()
            .find(|other| other.cluster_id() != first.cluster_id())
        {
            let problem = format!(
                "{} and {} are in different clusters",
                first.member.endpoint, other.member.endpoint
            );
            self.refuse(
                "DifferentClusters",
                problem,
                "Give only members of one cluster in --from.",
            );
        }
        Ok(answers)
    }

    fn voter(&self, member: Member, status: StatusResponse) -> Voter {
        let client = self.source.client.clone();
        Voter {
            client,
            member,
            status,
        }
    }

    async fn examine(
        &mut self,
        answers: &mut Vec<Voter>,
        drop_v2_keys: bool,
    ) -> anyhow::Result<()> {
        // A learner answers nothing but its status.
        answers.sort_by_key(|answer| answer.status.is_learner);
        let list = answers[0].send(MemberListRequest::default(), async |channel, request| {
            ClusterClient::new(channel).member_list(request).await
        });
        let mut members = Vec::new();
        for listed in list.await?.members {
            members.extend(self.find_member(&listed, answers).await);
        }
        self.source.members = members.iter().map(|found| found.member.clone()).collect();
        self.members.sort_by(|a, b| a.name.cmp(&b.name));
        if members
            .iter()
            .any(|found| check_version(&found.status.version).is_err())
        {
            return Ok(());
        }

        let voter = self.source.choose_voter(self.cluster_id).await?;
        let status = voter.current_status().await?;
        self.check_alarms(&status);
        self.auth = Some(read_auth(&voter).await?);
        let largest = members.iter().map(|found| found.status.db_size).max();
        self.read_data(&voter, largest.unwrap_or_default()).await?;
        if !drop_v2_keys {
            self.check_v2_keys(&members).await;
        }
        members.retain(|found| !found.status.is_learner);
        self.compare_hashes(&members).await
    }

    /// Finds a listed member among the answers, or else at its advertised URLs, and describes it.
    async fn find_member(
        &mut self,
        listed: &etcdserverpb::Member,
        answers: &mut Vec<Voter>,
    ) -> Option<Voter> {
        let cluster_id = self.cluster_id;
        let is_listed = |answer: &Voter| {
            answer.status.header.unwrap_or_default().member_id == listed.id
                && Some(answer.cluster_id()) == cluster_id
        };
        let mut found = answers
            .iter()
            .position(is_listed)
            .map(|index| answers.remove(index));
        for url in &listed.client_ur_ls {
            if found.is_none()
                && let Ok(member) = self.source.client.at(url)
                && let Ok(status) = self.source.client.status(&member).await
            {
                found = Some(self.voter(member, status)).filter(is_listed);
            }
        }
        let Some(found) = found else {
            let problem = format!(
                "the member {:x} {:?} does not answer at {:?}",
                listed.id, listed.name, listed.client_ur_ls
            );
            let remedy = "A cut-over must see each member stop. Give its URL in --from, start it, or remove it with \
                          'cairn member remove'.";
            self.refuse("MemberUnreachable", problem, remedy);
            return None;
        };

        if let Err(error) = check_version(&found.status.version) {
            let remedy = "Or stop the clients, and move the data with 'cairn snapshot save' and 'cairn snapshot restore'.";
            self.refuse("UnsupportedVersion", error.to_string(), remedy);
        }
        self.members.push(MemberReport {
            name: listed.name.clone(),
            endpoint: found.member.endpoint.clone(),
            role: match (found.status.is_learner, found.is_leader()) {
                (true, _) => "learner",
                (false, true) => "leader",
                (false, false) => "voter",
            },
            version: found.status.version.clone(),
            db_size: found.status.db_size,
            certificate_names: certificate_names(&found).await,
        });
        Some(found)
    }

    fn check_alarms(&mut self, status: &StatusResponse) {
        for alarm in alarms_of(status) {
            match alarm {
                Alarm::Fence(fence) => self.refuse(
                    "Fenced",
                    fence.problem().to_owned(),
                    fence.remedy(),
                ),
                Alarm::Other(kind) => self.refuse(
                    "Alarm",
                    format!("the alarm {kind} is raised"),
                    "Remove its cause, and run 'cairn alarm disarm'. Another alarm would let writes pass the fence.",
                ),
            }
        }
    }

    async fn read_data(&mut self, voter: &Voter, db_size: i64) -> anyhow::Result<()> {
        // Releases before 3.6 show the quota only as a metric.
        let quota_bytes = match voter.status.db_size_quota {
            0 => voter
                .metric(QUOTA_METRIC)
                .await
                .ok()
                .map(|quota| quota as i64),
            quota => Some(quota),
        };
        if let Some(quota) =
            quota_bytes.filter(|quota| *quota > 0 && is_nearly_full(db_size, *quota))
        {
            let [size, quota] = [db_size, quota].map(|bytes| ByteSize(bytes.unsigned_abs()));
            let remedy = "Compact and defragment it, or raise --quota-backend-bytes. A NOSPACE alarm would end the cut-over.";
            self.refuse(
                "NearlyFull",
                format!("the database has {size} of a quota of {quota}"),
                remedy,
            );
        }

        let revision = voter.revision().await?;
        self.data = Some(Data {
            revision,
            compact_revision: voter.compaction_after(0, revision).await?,
            keys: voter.key_count().await?,
            leases: voter.lease_ids().await?.len(),
            db_size,
            db_size_in_use: voter.status.db_size_in_use,
            quota_bytes,
        });
        Ok(())
    }

    /// Any member may be the only one that has the v2 API enabled.
    async fn check_v2_keys(&mut self, members: &[Voter]) {
        let has_v2_store = |found: &&Voter| {
            check_version(&found.status.version).is_ok_and(|version| version < MIN_CLUSTER)
        };
        for found in members.iter().filter(has_v2_store) {
            let problem = match found.client.page(&found.member, "/v2/keys/", None).await {
                Ok(page) if page.status.is_success() => {
                    let listing: serde_json::Value =
                        serde_json::from_slice(&page.body).unwrap_or_default();
                    match listing["node"]["nodes"][0]["key"].as_str() {
                        Some(key) => format!("the v2 API has keys, such as {key:?}"),
                        None => continue,
                    }
                }
                // Without --enable-v2 there is no such page.
                Ok(page) if page.status.as_u16() == 404 => continue,
                Ok(page) => format!("the v2 API may have keys: its list returns {}", page.status),
                Err(error) => format!("the v2 API may have keys: {error}"),
            };
            let remedy =
                "Cairn has no v2 API. Move its clients to the v3 API, then give --drop-v2-keys.";
            return self.refuse("V2Keys", problem, remedy);
        }
    }

    /// Followers copy one member, so the others must have the same data. They hash one after the other, because etcd
    /// applies no write meanwhile.
    async fn compare_hashes(&mut self, voters: &[Voter]) -> anyhow::Result<()> {
        let [first, others @ ..] = voters else {
            return Ok(());
        };
        if others.is_empty() {
            return Ok(());
        }

        'rounds: for _ in 0..HASH_ROUNDS {
            first.revision().await?;
            let expected = first.hash(0).await?;
            let revision = expected.header.unwrap_or_default().revision;
            let mut hashes = BTreeSet::from([expected.hash]);
            for other in others {
                other.revision().await?;
                // Old releases refuse the hash of the compacted revision by its number. 0 is the same in an idle store.
                let found = other
                    .hash(if revision > expected.compact_revision {
                        revision
                    } else {
                        0
                    })
                    .await;
                let is_comparable = |found: &etcdserverpb::HashKvResponse| {
                    found.compact_revision == expected.compact_revision
                        && (revision > found.compact_revision
                            || found.header.unwrap_or_default().revision == revision)
                };
                let Some(found) = found.ok().filter(is_comparable) else {
                    sleep(HASH_RETRY_DELAY).await;
                    continue 'rounds;
                };
                hashes.insert(found.hash);
            }

            if hashes.len() > 1 {
                let remedy = "Find the member with the other hash by 'cairn endpoint hashkv --cluster', and replace it.";
                self.refuse(
                    "HashesDiffer",
                    format!("the members have different data at revision {revision}"),
                    remedy,
                );
            }
            return Ok(());
        }
        let remedy = "If clients compact every few seconds, pause that. Otherwise compare 'cairn endpoint hashkv --cluster'.";
        self.refuse(
            "HashesUnknown",
            "the members gave no hashes of one revision and compaction".to_owned(),
            remedy,
        );
        Ok(())
    }
}

/// Listing users needs the role root, as a snapshot does.
async fn read_auth(voter: &Voter) -> anyhow::Result<Auth> {
    let users = voter.send(AuthUserListRequest {}, async |channel, request| {
        AuthClient::new(channel).user_list(request).await
    });
    let users = users.await?.users.len();
    let roles = voter.send(AuthRoleListRequest {}, async |channel, request| {
        AuthClient::new(channel).role_list(request).await
    });
    Ok(Auth {
        users,
        roles: roles.await?.roles.len(),
        enabled: voter.auth().await?.enabled,
        uses_jwt: voter.client.has_jwt(),
    })
}

async fn certificate_names(found: &Voter) -> Option<Vec<String>> {
    if !found.member.uses_tls() {
        return None;
    }
    let page = found.client.page(&found.member, "/version", None).await;
    let certificate = page
        .ok()
        .and_then(|page| X509::read(&page.certificate?.into()).ok());
    let names = |certificate: X509| {
        let addresses = certificate.addresses().iter().map(ToString::to_string);
        certificate
            .hosts()
            .iter()
            .cloned()
            .chain(addresses)
            .collect()
    };
    Some(certificate.map(names).unwrap_or_default())
}
