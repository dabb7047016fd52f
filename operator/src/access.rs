//! Access to a cluster: its EtcdUsers and EtcdRoles, its `spec.auth` and its `spec.clientLimits`.
//!
//! These are reconciled apart from the members, so that neither delays the other. One worker at a time handles all
//! objects of a cluster ([`workers`]), so two objects never race for a name. A cluster that has none of this has no
//! worker, and costs no request.
//!
//! A pass observes ([`observe`]), plans for each object ([`plan`], [`settings`], [`restored`]; all pure), and executes
//! the plans.
//! Nothing is written to etcd while it matches the specs: each change there invalidates etcd's signed tokens.

pub mod observe;
pub mod plan;
pub mod restored;
pub mod settings;
pub mod store;
pub mod workers;

use std::collections::{BTreeMap, BTreeSet};

use crds::{
    EtcdRole, EtcdUser,
    status::{
        AccessStatus,
        condition::{ACCESS_READY, READY},
    },
};
use k8s_openapi::{
    api::core::v1::{ConfigMap, Pod, Secret},
    apimachinery::pkg::apis::meta::v1::Condition,
};
use kube::{Api, ResourceExt, api::Patch};
use serde_json::json;
use tracing::{info, warn};

use crate::{
    Error,
    act::{Executor, api_error, as_manager, merge_params, with_preconditions, within_lease},
    desired::{Desired, parse_object},
    etcd::Etcd,
    events::Kind,
    names::{ACCESS_FILES, ACCESS_FINALIZER},
    observe::{Observed, Target, observe as observe_cluster},
    pki::{
        issue::{CertificateRequest, Use},
        objects::secret_data,
    },
    plan::ConditionReason,
    reconcile::{Context, PassOutcome, object_reference},
};

use self::{
    observe::{Memory, cluster_of, list_managed, read_secrets, read_settings, read_store},
    plan::{Action, Decision, Managed, Seen, plan_role, plan_user, set_condition, with_ready},
    restored::{is_access_applied, repeated_deletions, status_before_changes, status_when_applied},
    settings::{SettingsPlan, SettingsSeen, Step, plan_settings},
    store::{Change, Connect, Session},
};

/// The reasons of `AccessReady` that say only that etcd cannot be asked now.
const UNREACHED: [&str; 2] = ["ClusterUnavailable", "ClusterPaused"];

/// One pass over the access objects of a cluster.
struct Pass<'a, E, S> {
    context: &'a Context<E>,
    seen: Seen,
    /// The cluster, unless it is gone.
    observed: Option<Observed>,
    /// The members' settings, if the cluster has or had any.
    settings: Option<SettingsSeen>,
    /// The connection on which the store was read.
    session: Option<S>,
}

/// Observes, plans and executes once for each object of a cluster.
///
/// # Errors
/// The first request that failed. The other objects were still handled.
pub async fn run_pass<E: Etcd, C: Connect>(
    context: &Context<E>,
    connector: &C,
    cluster: (&str, &str),
    memory: &mut Memory,
) -> Result<PassOutcome, Error> {
    let pass = tokio::select! {
        biased;
        () = context.ending.cancelled() => return Ok(PassOutcome::Waiting),
        pass = Box::pin(Pass::observe(context, connector, cluster, memory)) => pass?,
    };
    let seen = &pass.seen;
    let access = seen.cluster.as_ref().and_then(|own| own.access.as_ref());
    let has_objects = !seen.roles.is_empty() || !seen.users.is_empty();
    if !has_objects && pass.settings.is_none() && access.is_none() {
        return Ok(PassOutcome::Gone);
    }
    if let Some(outcome) = Box::pin(pass.prepare()).await? {
        return Ok(outcome);
    }
    let mut results = Vec::new();
    for role in &seen.roles {
        results.push(Box::pin(pass.execute(role, plan_role(seen, role))).await);
    }
    for user in &seen.users {
        results.push(Box::pin(pass.execute(user, plan_user(seen, user))).await);
    }
    let has_progressed = |results: &[Result<bool, Error>]| {
        let progressed = |result: &Result<bool, Error>| match result {
            Ok(has_acted) => *has_acted,
            Err(error) => error.is_conflict(),
        };
        results.iter().any(progressed)
    };
    let are_users_settled = !has_progressed(&results);
    results.push(Box::pin(pass.apply_settings(are_users_settled)).await);
    if has_progressed(&results) {
        return Ok(PassOutcome::Again);
    }
    results.into_iter().try_for_each(|done| done.map(drop))?;
    if let Some(outcome) = Box::pin(pass.record_applied()).await? {
        return Ok(outcome);
    }
    let waits = pass.observed.as_ref().is_some_and(|observed| {
        pass.session.is_none() && !observed.spec.paused && !observed.spec.hibernated
    });
    Ok(if waits {
        PassOutcome::Waiting
    } else {
        PassOutcome::Resting
    })
}

fn ready_condition<K: Managed>(object: &K) -> Option<&Condition> {
    let mut conditions = object.common()?.conditions.iter();
    conditions.find(|condition| condition.type_ == READY)
}

/// The condition of an object whose action failed.
fn failure(error: &Error) -> (bool, ConditionReason) {
    let message = format!("{error}. This is retried");
    (false, ConditionReason::new("ChangeFailed", message))
}

impl<'a, E: Etcd, S: Session> Pass<'a, E, S> {
    async fn observe<C: Connect<Session = S>>(
        context: &'a Context<E>,
        connector: &C,
        key: (&str, &str),
        memory: &mut Memory,
    ) -> Result<Self, Error> {
        let (client, now) = (&context.client, (context.clock)());
        let (roles, users) = tokio::try_join!(
            list_managed::<EtcdRole>(client, key),
            list_managed::<EtcdUser>(client, key)
        )?;
        let observed = observe_cluster(client, &context.etcd, &context.settings, now, key, None);
        let observed = observed.await?.filter(|observed| !observed.deleting);
        let mut pass = Self {
            context,
            seen: Seen {
                now,
                cluster: observed.as_ref().map(cluster_of),
                roles,
                users,
                passwords: BTreeMap::new(),
                secrets: BTreeMap::new(),
            },
            observed,
            settings: None,
            session: None,
        };
        read_secrets(client, &mut pass.seen, memory).await?;
        let (Some(observed), Some(mut cluster)) = (&pass.observed, pass.seen.cluster.take()) else {
            return Ok(pass);
        };
        if workers::has_settings(&observed.spec, &observed.status) {
            pass.settings = Some(read_settings(client, observed).await?);
        }
        let read = read_store(connector, observed, (&mut pass.seen, &cluster), memory).await;
        cluster.store = read.map(|(store, session)| {
            pass.session = Some(session);
            store
        });
        pass.seen.cluster = Some(cluster);
        Ok(pass)
    }

    fn executor(&self) -> Executor<'_, E> {
        let context = self.context;
        Executor {
            client: &context.client,
            etcd: &context.etcd,
            fence: &context.fence,
            mint: &context.mint,
        }
    }

    fn api<K: Managed>(&self, object: &K) -> Api<K> {
        let namespace = object.namespace().unwrap_or_default();
        Api::namespaced(self.context.client.clone(), &namespace)
    }

    /// Records the names that are about to be deleted, and deletes those that a restore has brought back. Both come
    /// before the plans of the objects. Returns the outcome of the pass if it did either.
    async fn prepare(&self) -> Result<Option<PassOutcome>, Error> {
        let Some(cluster) = &self.seen.cluster else {
            return Ok(None);
        };
        let status = status_before_changes(&self.seen, cluster);
        if status != cluster.access {
            self.write_access_status(status).await?;
            return Ok(Some(PassOutcome::Again));
        }
        let deletions = repeated_deletions(&self.seen, cluster);
        if deletions.is_empty() {
            return Ok(None);
        }
        self.call(&deletions).await?;
        let deletions: Vec<String> = deletions.iter().map(Change::to_string).collect();
        let note = format!("done again after the restore: {}", deletions.join("; "));
        self.publish(Kind::Normal, "DeletedAgain", &note).await?;
        Ok(Some(PassOutcome::Again))
    }

    /// Records that a new or restored etcd cluster has the declared users and roles, and reports its other users. Returns
    /// the outcome of the pass if that was due.
    async fn record_applied(&self) -> Result<Option<PassOutcome>, Error> {
        let cluster = self.seen.cluster.as_ref();
        let Some(status) = cluster.and_then(|own| status_when_applied(&self.seen, own)) else {
            return Ok(None);
        };
        let undeclared = status.undeclared_users.join(", ");
        if self.write_access_status(Some(status)).await? && !undeclared.is_empty() {
            let note = format!(
                "the restored data have users without an EtcdUser, with the passwords and roles of that moment. Delete \
                 those that were revoked since: {undeclared}"
            );
            self.publish(Kind::Warning, "UndeclaredUsers", &note)
                .await?;
        }
        Ok(Some(PassOutcome::Again))
    }

    /// Returns false if the cluster has changed since it was observed. The other loop writes its status too.
    async fn write_access_status(&self, access: Option<AccessStatus>) -> Result<bool, Error> {
        let cluster = self.cluster()?;
        let mut status = cluster.status.clone();
        status.access = access;
        match self.executor().update_status(cluster, &status).await {
            Err(error) if error.is_conflict() => Ok(false),
            written => written.map(|()| true),
        }
    }

    /// Publishes an event about the cluster.
    async fn publish(&self, kind: Kind, reason: &str, note: &str) -> Result<(), Error> {
        let about = object_reference(&self.cluster()?.names);
        self.context
            .publish(&about, kind, (reason, "Apply"), note)
            .await;
        Ok(())
    }

    /// Writes the status of `desired` if it differs, and keeps `stored` at the version that the API server has.
    async fn write_status<K: Managed>(&self, stored: &mut K, mut desired: K) -> Result<(), Error> {
        *desired.meta_mut() = stored.meta().clone();
        if desired == *stored {
            return Ok(());
        }
        let (action, api, name) = ("write the status", self.api(stored), stored.name_any());
        let write = async {
            let written = api.replace_status(&name, &as_manager(), &desired).await;
            written.map_err(api_error(action))
        };
        let written = within_lease(&self.context.fence, action, write).await?;
        let before = ready_condition(stored).map(|before| before.reason.clone());
        *stored = written;
        let is_expected = |reason: &str| reason == "Applying" || UNREACHED.contains(&reason);
        if let Some(ready) = ready_condition(stored)
            && ready.status != "True"
            && before.as_ref() != Some(&ready.reason)
            && !is_expected(&ready.reason)
        {
            let (about, content) = (stored.object_ref(&()), (&*ready.reason, "Observe"));
            self.context
                .publish(&about, Kind::Warning, content, &ready.message)
                .await;
        }
        Ok(())
    }

    /// Executes the plan for one object. Returns whether another pass has more to see.
    async fn execute<K: Managed>(
        &self,
        observed: &K,
        decision: Decision<K>,
    ) -> Result<bool, Error> {
        if self.context.ending.is_cancelled() {
            return Ok(false);
        }
        let mut stored = observed.clone();
        self.write_status(&mut stored, decision.object).await?;
        let done = match decision.action {
            Action::Rest => return Ok(false),
            Action::AddFinalizer => self.set_finalizer(&stored, true).await,
            Action::RemoveFinalizer => self.set_finalizer(&stored, false).await,
            Action::Change { changes, then } => match self.change(&stored, &changes).await {
                Ok(()) => self.write_status(&mut stored, *then).await,
                failed => failed,
            },
            Action::Certify { secret, replaces } => self.certify(&stored, secret, replaces).await,
            Action::DeleteSecret(name, target) => {
                let (executor, cluster) = (self.executor(), self.cluster()?);
                let deleted = executor.delete::<Secret>("Secret", cluster, &name, &target);
                deleted.await.map(drop)
            }
        };
        if let Err(error) = &done
            && !error.is_conflict()
        {
            warn!(kind = %K::kind(&()), name = stored.name_any(), %error, "failed to apply");
            let failed = with_ready(stored.clone(), failure(error), self.seen.now);
            self.write_status(&mut stored, failed).await?;
        }
        done.map(|()| true)
    }

    /// The cluster. No plan needs it once it is gone.
    fn cluster(&self) -> Result<&Observed, Error> {
        self.observed.as_ref().ok_or_else(|| Error::Etcd {
            action: "reach the cluster".to_owned(),
            answer: "it does not exist".to_owned(),
        })
    }

    async fn set_finalizer<K: Managed>(&self, object: &K, is_set: bool) -> Result<(), Error> {
        let mut finalizers = object.finalizers().to_vec();
        finalizers.retain(|finalizer| finalizer != ACCESS_FINALIZER);
        finalizers.extend(is_set.then(|| ACCESS_FINALIZER.to_owned()));
        let change = json!({ "metadata": { "finalizers": finalizers } });
        let change = Patch::Merge(with_preconditions(&Target::of(object.meta()), change));
        let (action, api, name) = ("change the finalizers", self.api(object), object.name_any());
        let patch = async {
            let patched = api.patch(&name, &merge_params(), &change).await;
            patched.map(drop).map_err(api_error(action))
        };
        within_lease(&self.context.fence, action, patch).await
    }

    /// Makes changes in etcd, up to the first that fails.
    async fn call(&self, changes: &[Change]) -> Result<(), Error> {
        for change in changes {
            let action = change.to_string();
            let call = async {
                let done = match &self.session {
                    Some(session) => session.change(change).await,
                    None => Err("no member is reachable".to_owned()),
                };
                done.map_err(|answer| Error::Etcd {
                    action: action.clone(),
                    answer,
                })
            };
            within_lease(&self.context.fence, &action, call).await?;
            self.context.telemetry.step("ChangeAccess");
            info!(change = action, "done");
        }
        Ok(())
    }

    /// Makes the changes for one object, and publishes them as an event of it.
    async fn change<K: Managed>(&self, object: &K, changes: &[Change]) -> Result<(), Error> {
        self.call(changes).await?;
        if !changes.is_empty() {
            let changes: Vec<String> = changes.iter().map(Change::to_string).collect();
            let note = format!("done in etcd: {}", changes.join("; "));
            let (about, content) = (object.object_ref(&()), ("Changed", "Apply"));
            self.context
                .publish(&about, Kind::Normal, content, &note)
                .await;
        }
        Ok(())
    }

    /// Writes a new certificate for the name that an object manages. The Secret is deleted with the object.
    async fn certify<K: Managed>(
        &self,
        user: &K,
        secret: String,
        replaces: Option<Target>,
    ) -> Result<(), Error> {
        let signer = self.seen.cluster.as_ref();
        let signer = signer.and_then(|cluster| cluster.signer.as_ref());
        let (Some(signer), Some(name)) = (signer, user.recorded_name()) else {
            return Err(Error::Certificate("no CA can sign it".to_owned()));
        };
        let request = CertificateRequest::Leaf {
            issuer: &signer.issuer,
            name,
            hosts: &BTreeSet::new(),
            r#use: Use::Client,
        };
        let issued = (self.context.mint)(request, self.seen.now)?;
        let data = secret_data(&BTreeMap::from([
            ("ca.crt".to_owned(), signer.trusted.clone()),
            ("tls.crt".to_owned(), issued.certificate),
            ("tls.key".to_owned(), issued.key),
        ]));
        let (executor, cluster) = (self.executor(), self.cluster()?);
        if let Some(target) = replaces {
            let change = with_preconditions(&target, json!({ "data": data }));
            let renewed =
                executor.merge::<Secret>("renew the certificate", cluster, &secret, change);
            renewed.await?;
        } else {
            let metadata = json!({
                "name": secret,
                "labels": { "app.kubernetes.io/managed-by": "cairn-operator" },
                "ownerReferences": [user.owner_ref(&())],
            });
            let secret = json!({ "metadata": metadata, "type": "kubernetes.io/tls", "data": data });
            let secret: Secret = parse_object("the Secret of the user", secret)?;
            executor.create("Secret", cluster, secret).await?;
        }
        info!(user = name, secret, "issued a certificate");
        Ok(())
    }

    /// Executes the plan for `spec.auth`. Authentication is enabled only after the users and roles are in etcd, so that
    /// their clients keep their access. Returns whether another pass has more to see.
    async fn apply_settings(&self, are_users_settled: bool) -> Result<bool, Error> {
        let (Some(cluster), Some(settings)) = (&self.seen.cluster, &self.settings) else {
            return Ok(false);
        };
        let observed = self.cluster()?;
        let SettingsPlan {
            step,
            mut changes,
            condition,
        } = plan_settings(cluster, settings);
        if observed.spec.paused {
            return self.report(observed, condition).await;
        }
        changes.retain(|_| are_users_settled);
        if step.is_none() && changes.is_empty() {
            return self.report(observed, condition).await;
        }
        let done = async {
            if let Some(step) = &step {
                self.write_settings(observed, step).await?;
            }
            self.call(&changes).await
        };
        if let Err(error) = done.await {
            if !error.is_conflict() {
                self.report(observed, Some(failure(&error))).await?;
            }
            return Err(error);
        }
        let (reason, note) = match changes.last() {
            Some(Change::Enable) => ("AuthenticationEnabled", "authentication is enabled"),
            Some(Change::Disable) => ("AuthenticationOff", "authentication is disabled"),
            _ => return Ok(true),
        };
        self.publish(Kind::Normal, reason, note).await?;
        Ok(true)
    }

    async fn write_settings(&self, cluster: &Observed, step: &Step) -> Result<(), Error> {
        let (executor, name) = (self.executor(), cluster.names.access_config_map());
        let done = match step {
            Step::WriteMap { files, replaces } => {
                let desired = Desired {
                    names: &cluster.names,
                    spec: &cluster.spec,
                    version: "",
                    restart: None,
                    requests: None,
                    settings: &cluster.settings,
                };
                let metadata = desired.metadata(name, &cluster.names.labels());
                let map = json!({ "metadata": metadata, "data": files });
                let mut map: ConfigMap = parse_object("the ConfigMap of issuers and limits", map)?;
                match replaces {
                    None => executor.create("ConfigMap", cluster, map).await,
                    Some(target) => {
                        map.metadata.uid = Some(target.uid.clone());
                        map.metadata.resource_version = Some(target.resource_version.clone());
                        let action = "write the ConfigMap of issuers and limits";
                        executor.replace(action, cluster, &map).await
                    }
                }
            }
            Step::DeleteMap(target) => {
                let deleted = executor.delete::<ConfigMap>("ConfigMap", cluster, &name, target);
                deleted.await
            }
            Step::Announce { pod, uid, hash } => {
                let notes = json!({ ACCESS_FILES: hash });
                let change = json!({ "metadata": { "uid": uid, "annotations": notes } });
                let annotated = executor.merge::<Pod>("annotate the pod", cluster, pod, change);
                annotated.await
            }
        };
        done.map(drop)
    }

    /// Writes the condition `AccessReady` if it differs. Returns false, because no pass depends on it.
    async fn report(
        &self,
        cluster: &Observed,
        state: Option<(bool, ConditionReason)>,
    ) -> Result<bool, Error> {
        let mut status = cluster.status.clone();
        let before = status.condition(ACCESS_READY);
        let was_true = before.is_some_and(|before| {
            before.status == "True" && before.observed_generation == cluster.generation
        });
        match state {
            // An outage changes nothing about authentication, and other conditions report it.
            Some((_, because)) if was_true && UNREACHED.contains(&because.reason) => {}
            Some(state) => {
                let (generation, now) = (cluster.generation, self.seen.now);
                set_condition(&mut status.conditions, ACCESS_READY, state, generation, now);
            }
            None => status.conditions.retain(|old| old.type_ != ACCESS_READY),
        }
        if status != cluster.status {
            self.executor().update_status(cluster, &status).await?;
        }
        Ok(false)
    }
}

/// Whether the members' reconciliation must not report the cluster as ready yet, and why.
pub(crate) fn pending_access(cluster: &Observed) -> Option<ConditionReason> {
    let access = cluster.status.access.as_ref();
    let was_applied = access.is_some_and(|access| access.cluster_id.is_some());
    if was_applied && !is_access_applied(cluster, cluster.status.cluster_id.as_ref()) {
        let message = "users and roles are not applied to the restored data yet: see the conditions of the EtcdUsers \
                       and EtcdRoles";
        return Some(ConditionReason::new("AccessNotReady", message));
    }
    if cluster.spec.auth.is_none() && !cluster.spec.needs_access_files() {
        return None;
    }
    let message = match cluster.status.condition(ACCESS_READY) {
        Some(ready) if ready.status == "True" && ready.reason != "NotManaged" => return None,
        Some(ready) if ready.reason == "ClusterPaused" => return None,
        Some(ready) if ready.status != "True" => &ready.message,
        _ => "spec.auth and spec.clientLimits are not applied yet",
    };
    Some(ConditionReason::new("AccessNotReady", message))
}
