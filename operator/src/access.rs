//! Access to a cluster: its EtcdUsers and EtcdRoles, its `spec.auth` and its `spec.clientLimits`.
//!
//! These are reconciled separately from the members, so that neither loop delays the other. One worker at a time
//! handles all objects of a cluster ([`workers`]), so two objects never race for a user or role name. A cluster that
//! uses none of these features has no worker, and causes no request.
//!
//! A pass observes ([`observe`]), plans for each object ([`planner::access`]), and executes the plans.
//! Nothing is written to etcd while it matches the specs: each change there invalidates etcd's signed tokens.

pub mod observe;
pub mod session;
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
use limiter::Rules;
use mtls::issue::{CertificateRequest, IssueError, Use};
use planner::{
    access::{
        has_settings,
        plan::{
            Action, Decision, Managed, ObservedAccess, plan_role, plan_user, set_condition,
            with_ready,
        },
        restored::{repeated_deletions, status_before_changes, status_when_applied},
        settings::{ObservedSettings, SettingsPlan, Step, plan_settings},
    },
    desired::{Desired, certificates::secret_data, parse_object},
    event::EventType,
    message::{ConditionReason, Reason},
    metadata::ObjectVersion,
    names::{ACCESS_FILES, ACCESS_FINALIZER},
    observed::{Observed, access::Change},
};
use serde_json::json;
use tracing::{info, warn};

use self::{
    observe::{
        Memory, cluster_facts, connect_and_read_auth_store, list_users_or_roles, read_secrets,
        read_settings,
    },
    session::{Connect, Session},
};
use crate::{
    Error,
    act::{
        Executor,
        api::{api_error, merge_params, post_params, with_preconditions, within_lease},
    },
    etcd::Etcd,
    observe::observe as observe_cluster,
    reconcile::{Context, PassOutcome, object_reference},
};

/// The condition reasons that mean only that etcd is not queried at the moment, because it is down or paused.
const ETCD_NOT_QUERIED_REASONS: [Reason; 2] = [Reason::ClusterUnavailable, Reason::ClusterPaused];

/// One reconciliation pass over the EtcdUsers, EtcdRoles, `spec.auth` and `spec.clientLimits` of a cluster.
struct Pass<'a, E, S> {
    context: &'a Context<E>,
    access_state: ObservedAccess,
    /// The observed cluster. `None` if it does not exist or is being deleted.
    observed: Option<Observed>,
    /// The state of `spec.auth` and `spec.clientLimits`, if the cluster has or had either.
    settings: Option<ObservedSettings>,
    /// The connection on which etcd's users and roles were read. `None` if they could not be read.
    session: Option<S>,
}

/// Observes, plans and executes once for each object of a cluster.
///
/// # Errors
/// Returns the first error. A failure for one object does not keep the others from being handled.
pub async fn run_pass<E: Etcd, C: Connect>(
    context: &Context<E>,
    connector: &C,
    namespace_and_name: (&str, &str),
    memory: &mut Memory,
) -> Result<PassOutcome, Error> {
    let pass = tokio::select! {
        biased;
        () = context.shutdown.cancelled() => return Ok(PassOutcome::Waiting),
        pass = Box::pin(Pass::observe(context, connector, namespace_and_name, memory)) => pass?,
    };

    let access_state = &pass.access_state;
    let access_status = access_state
        .cluster
        .as_ref()
        .and_then(|cluster| cluster.access.as_ref());
    let has_objects = !access_state.roles.is_empty() || !access_state.users.is_empty();
    if !has_objects && pass.settings.is_none() && access_status.is_none() {
        // The cluster may still exist, but it has nothing for this loop to manage, so its worker can end.
        return Ok(PassOutcome::Gone);
    }
    if let Some(outcome) = Box::pin(pass.record_or_repeat_deletions()).await? {
        return Ok(outcome);
    }

    // Each result says whether something was changed for that object.
    let mut results = Vec::new();
    for role in &access_state.roles {
        results.push(Box::pin(pass.execute(role, plan_role(access_state, role))).await);
    }
    for user in &access_state.users {
        results.push(Box::pin(pass.execute(user, plan_user(access_state, user))).await);
    }

    // A conflict also needs another pass, because the object changed after it was observed.
    let needs_another_pass = |results: &[Result<bool, Error>]| {
        results.iter().any(|result| match result {
            Ok(has_acted) => *has_acted,
            Err(error) => error.is_conflict(),
        })
    };
    // Authentication is switched on or off only once the users and roles in etcd need no more changes.
    let are_users_and_roles_settled = !needs_another_pass(&results);
    results.push(Box::pin(pass.apply_auth_settings(are_users_and_roles_settled)).await);
    if needs_another_pass(&results) {
        return Ok(PassOutcome::Again);
    }

    for result in results {
        result?;
    }
    if let Some(outcome) = Box::pin(pass.record_users_applied()).await? {
        return Ok(outcome);
    }

    let is_waiting_for_etcd = pass.observed.as_ref().is_some_and(|observed| {
        pass.session.is_none() && !observed.spec.paused && !observed.spec.hibernated
    });
    Ok(if is_waiting_for_etcd {
        PassOutcome::Waiting
    } else {
        PassOutcome::Idle
    })
}

/// Describes the first rule in a client limits file that can never match. The server's own parser is used.
pub fn find_unmatchable_limit(file: &str) -> Option<String> {
    Rules::parse(file.as_bytes()).ok()?.find_unmatchable()
}

fn ready_condition<K: Managed>(object: &K) -> Option<&Condition> {
    object
        .common()?
        .conditions
        .iter()
        .find(|condition| condition.type_ == READY)
}

/// The state of the condition after a failed change: `(is_ready, reason)`.
fn failed_condition(error: &Error) -> (bool, ConditionReason) {
    let message = format!("{error}. This is retried");
    (false, ConditionReason::new(Reason::ChangeFailed, message))
}

impl<'a, E: Etcd, S: Session> Pass<'a, E, S> {
    /// Reads the cluster, its EtcdUsers and EtcdRoles, their Secrets, and the users and roles in etcd.
    async fn observe<C: Connect<Session = S>>(
        context: &'a Context<E>,
        connector: &C,
        namespace_and_name: (&str, &str),
        memory: &mut Memory,
    ) -> Result<Self, Error> {
        let client = &context.client;
        let now = (context.clock)();
        let (roles, users) = tokio::try_join!(
            list_users_or_roles::<EtcdRole>(client, namespace_and_name),
            list_users_or_roles::<EtcdUser>(client, namespace_and_name)
        )?;
        let last_failure = None;
        let observed = observe_cluster(
            client,
            &context.etcd,
            &context.settings,
            now,
            namespace_and_name,
            last_failure,
        )
        .await?
        .filter(|observed| !observed.deleting);

        let mut pass = Self {
            context,
            access_state: ObservedAccess {
                now,
                cluster: observed.as_ref().map(cluster_facts),
                roles,
                users,
                passwords: BTreeMap::new(),
                secrets: BTreeMap::new(),
            },
            observed,
            settings: None,
            session: None,
        };

        read_secrets(client, &mut pass.access_state, memory).await?;
        // `cluster` is moved out, and put back below, because `access_state` is borrowed mutably in between.
        let (Some(observed), Some(mut cluster)) =
            (&pass.observed, pass.access_state.cluster.take())
        else {
            return Ok(pass);
        };
        if has_settings(&observed.spec, &observed.status) {
            pass.settings = Some(read_settings(client, observed).await?);
        }

        let store_and_session = connect_and_read_auth_store(
            connector,
            observed,
            &mut pass.access_state,
            &cluster,
            memory,
        )
        .await;
        cluster.store = store_and_session.map(|(store, session)| {
            pass.session = Some(session);
            store
        });
        pass.access_state.cluster = Some(cluster);
        Ok(pass)
    }

    fn executor(&self) -> Executor<'_, E> {
        let context = self.context;
        Executor {
            client: &context.client,
            etcd: &context.etcd,
            lease_deadline: &context.lease_deadline,
            issue_certificate: &context.issue_certificate,
        }
    }

    fn api<K: Managed>(&self, object: &K) -> Api<K> {
        let namespace = object.namespace().unwrap_or_default();
        Api::namespaced(self.context.client.clone(), &namespace)
    }

    /// Keeps deleted users and roles deleted across a restore. It records pending deletions in the cluster's status. If
    /// there are none to record, it repeats the deletions that a restore undid. Returns `None` if it did neither.
    async fn record_or_repeat_deletions(&self) -> Result<Option<PassOutcome>, Error> {
        let Some(cluster) = &self.access_state.cluster else {
            return Ok(None);
        };
        let status = status_before_changes(&self.access_state, cluster);
        if status != cluster.access {
            self.write_access_status(status).await?;
            return Ok(Some(PassOutcome::Again));
        }
        let deletions = repeated_deletions(&self.access_state, cluster);
        if deletions.is_empty() {
            return Ok(None);
        }
        self.apply_changes(&deletions).await?;
        let deletions: Vec<String> = deletions.iter().map(Change::to_string).collect();
        let note = format!("done again after the restore: {}", deletions.join("; "));
        self.publish(EventType::Normal, "DeletedAgain", &note)
            .await?;
        Ok(Some(PassOutcome::Again))
    }

    /// Records that a new or restored etcd cluster has the declared users and roles, and warns about users that no
    /// EtcdUser declares. Returns `None` if there was nothing to record.
    async fn record_users_applied(&self) -> Result<Option<PassOutcome>, Error> {
        let cluster = self.access_state.cluster.as_ref();
        let Some(status) =
            cluster.and_then(|cluster| status_when_applied(&self.access_state, cluster))
        else {
            return Ok(None);
        };
        let undeclared = status.undeclared_users.join(", ");
        let is_written = self.write_access_status(Some(status)).await?;
        if is_written && !undeclared.is_empty() {
            let note = format!(
                "the restored data have users without an EtcdUser, with the passwords and roles of that moment. Delete \
                 those that were revoked since: {undeclared}"
            );
            self.publish(EventType::Warning, "UndeclaredUsers", &note)
                .await?;
        }
        Ok(Some(PassOutcome::Again))
    }

    /// Writes `status.access` of the cluster. Returns false on a conflict, which is expected because the members'
    /// reconciliation loop writes the same status.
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
    async fn publish(&self, kind: EventType, reason: &str, note: &str) -> Result<(), Error> {
        let regarding = object_reference(&self.cluster()?.names);
        self.context
            .publish(&regarding, kind, (reason, "Apply"), note)
            .await;
        Ok(())
    }

    /// Writes the status of `desired` if it differs from that of `stored`, and updates `stored` from the response.
    async fn write_status<K: Managed>(&self, stored: &mut K, mut desired: K) -> Result<(), Error> {
        // Take over the stored resource version, which an earlier write in this pass may have changed.
        *desired.meta_mut() = stored.meta().clone();
        if desired == *stored {
            return Ok(());
        }

        let action = "write the status";
        let api = self.api(stored);
        let name = stored.name_any();
        let write = async {
            let written = api.replace_status(&name, &post_params(), &desired).await;
            written.map_err(api_error(action))
        };
        let written = within_lease(&self.context.lease_deadline, action, write).await?;

        let previous_reason = ready_condition(stored).map(|ready| ready.reason.clone());
        *stored = written;

        // Publish a warning event if `Ready` is not true, and its reason is both new and unexpected.
        let is_expected = |reason: &String| {
            *reason == Reason::Applying
                || ETCD_NOT_QUERIED_REASONS.iter().any(|known| reason == known)
        };
        if let Some(ready) = ready_condition(stored)
            && ready.status != "True"
            && previous_reason.as_ref() != Some(&ready.reason)
            && !is_expected(&ready.reason)
        {
            let regarding = stored.object_ref(&());
            let reason_and_action = (&*ready.reason, "Observe");
            self.context
                .publish(
                    &regarding,
                    EventType::Warning,
                    reason_and_action,
                    &ready.message,
                )
                .await;
        }
        Ok(())
    }

    /// Executes the plan for one EtcdUser or EtcdRole. Returns whether it acted, and so needs another pass.
    async fn execute<K: Managed>(
        &self,
        observed: &K,
        decision: Decision<K>,
    ) -> Result<bool, Error> {
        if self.context.shutdown.is_cancelled() {
            return Ok(false);
        }

        let mut stored = observed.clone();
        self.write_status(&mut stored, decision.object).await?;
        let result = match decision.action {
            Action::Rest => return Ok(false),
            Action::AddFinalizer => self.set_finalizer(&stored, true).await,
            Action::RemoveFinalizer => self.set_finalizer(&stored, false).await,
            Action::Change { changes, then } => {
                match self.apply_and_publish_changes(&stored, &changes).await {
                    Ok(()) => self.write_status(&mut stored, *then).await,
                    failed => failed,
                }
            }
            Action::Certify { secret, replaces } => {
                self.write_user_certificate(&stored, secret, replaces).await
            }
            Action::DeleteSecret(name, target) => {
                let executor = self.executor();
                let cluster = self.cluster()?;
                let deleted = executor.delete::<Secret>(cluster, &name, &target);
                deleted.await.map(drop)
            }
        };

        // Show a failure in the object's `Ready` condition. A conflict is only retried.
        if let Err(error) = &result
            && !error.is_conflict()
        {
            warn!(kind = %K::kind(&()), name = stored.name_any(), %error, "failed to apply");
            let with_failure = with_ready(
                stored.clone(),
                failed_condition(error),
                self.access_state.now,
            );
            self.write_status(&mut stored, with_failure).await?;
        }
        result.map(|()| true)
    }

    /// The observed cluster, or an error if it is gone. No action that needs the cluster is planned once it is gone.
    fn cluster(&self) -> Result<&Observed, Error> {
        self.observed.as_ref().ok_or_else(|| Error::Etcd {
            action: "reach the cluster".to_owned(),
            response: planner::etcd::CallError::connection("it does not exist"),
        })
    }

    /// Adds the operator's finalizer to an object if `is_set` is true, and removes it otherwise.
    async fn set_finalizer<K: Managed>(&self, object: &K, is_set: bool) -> Result<(), Error> {
        let mut finalizers = object.finalizers().to_vec();
        finalizers.retain(|finalizer| finalizer != ACCESS_FINALIZER);
        if is_set {
            finalizers.push(ACCESS_FINALIZER.to_owned());
        }
        let change = json!({ "metadata": { "finalizers": finalizers } });
        let change = Patch::Merge(with_preconditions(
            &ObjectVersion::of(object.meta()),
            change,
        ));
        let action = "change the finalizers";
        let api = self.api(object);
        let name = object.name_any();
        let patch = async {
            let patched = api.patch(&name, &merge_params(), &change).await;
            patched.map(drop).map_err(api_error(action))
        };
        within_lease(&self.context.lease_deadline, action, patch).await
    }

    /// Applies changes of users and roles to etcd in order, and stops at the first failure.
    async fn apply_changes(&self, changes: &[Change]) -> Result<(), Error> {
        for change in changes {
            let action = change.to_string();
            let request = async {
                let result = match &self.session {
                    Some(session) => session.change(change).await,
                    None => Err(planner::etcd::CallError::connection(
                        "no member is reachable",
                    )),
                };
                result.map_err(|response| Error::Etcd {
                    action: action.clone(),
                    response,
                })
            };
            within_lease(&self.context.lease_deadline, &action, request).await?;
            self.context.telemetry.record_step("ChangeAccess");
            info!(change = action, "done");
        }
        Ok(())
    }

    /// Applies the changes for one object to etcd, and lists them in an event about that object.
    async fn apply_and_publish_changes<K: Managed>(
        &self,
        object: &K,
        changes: &[Change],
    ) -> Result<(), Error> {
        self.apply_changes(changes).await?;
        if !changes.is_empty() {
            let changes: Vec<String> = changes.iter().map(Change::to_string).collect();
            let note = format!("done in etcd: {}", changes.join("; "));
            let regarding = object.object_ref(&());
            let reason_and_action = ("Changed", "Apply");
            self.context
                .publish(&regarding, EventType::Normal, reason_and_action, &note)
                .await;
        }
        Ok(())
    }

    /// Issues a client certificate for a user and writes it to a Secret. `replaces` is the existing Secret, if any. The
    /// EtcdUser owns the Secret, so both are deleted together.
    async fn write_user_certificate<K: Managed>(
        &self,
        user: &K,
        secret_name: String,
        replaces: Option<ObjectVersion>,
    ) -> Result<(), Error> {
        let signer = self
            .access_state
            .cluster
            .as_ref()
            .and_then(|cluster| cluster.signer.as_ref());
        let (Some(signer), Some(name)) = (signer, user.recorded_name()) else {
            return Err(IssueError("no CA can sign it".to_owned()).into());
        };

        let request = CertificateRequest::Leaf {
            issuer: &signer.issuer,
            name,
            hosts: &BTreeSet::new(),
            r#use: Use::Client,
        };
        let issued = (self.context.issue_certificate)(request, self.access_state.now)?;
        let mut data = secret_data(&BTreeMap::from([
            ("ca.crt".to_owned(), signer.trusted.clone()),
            ("tls.crt".to_owned(), issued.certificate),
            ("tls.key".to_owned(), issued.key),
        ]));
        let users = self.access_state.users.iter();
        let wanted = users
            .filter(|other| other.uid() == user.uid())
            .flat_map(|user| user.spec.extra_keys());
        // A copy that the spec no longer names may still be in use, so it does not expire.
        let existing = self
            .access_state
            .secrets
            .get(&secret_name)
            .map(|secret| secret.copies.clone());
        for (extra, usual) in existing.into_iter().flatten().chain(wanted) {
            data.insert(extra, data[usual].clone());
        }

        let executor = self.executor();
        let cluster = self.cluster()?;
        if let Some(target) = replaces {
            let mut change = with_preconditions(&target, json!({ "data": data }));
            if self
                .access_state
                .secrets
                .get(&secret_name)
                .is_some_and(|secret| secret.is_orphan)
            {
                change["metadata"]["ownerReferences"] = json!([user.owner_ref(&())]);
            }
            let renewed =
                executor.merge::<Secret>("renew the certificate", cluster, &secret_name, change);
            renewed.await?;
        } else {
            let metadata = json!({
                "name": secret_name,
                "labels": { "app.kubernetes.io/managed-by": "cairn-operator" },
                "ownerReferences": [user.owner_ref(&())],
            });
            let secret = json!({ "metadata": metadata, "type": "kubernetes.io/tls", "data": data });
            let secret: Secret = parse_object("the Secret of the user", secret)?;
            executor.create(cluster, secret).await?;
        }
        info!(user = name, secret = secret_name, "issued a certificate");
        Ok(())
    }

    /// Executes the plan for `spec.auth`. Authentication is enabled only after the users and roles are in etcd, so that
    /// their clients keep their access. Returns whether it changed something, and so needs another pass.
    async fn apply_auth_settings(&self, are_users_and_roles_settled: bool) -> Result<bool, Error> {
        let (Some(cluster), Some(settings)) = (&self.access_state.cluster, &self.settings) else {
            return Ok(false);
        };
        let observed = self.cluster()?;
        let SettingsPlan {
            step,
            mut changes,
            condition,
        } = plan_settings(cluster, settings, find_unmatchable_limit);

        if observed.spec.paused {
            return self.write_access_ready(observed, condition).await;
        }
        if !are_users_and_roles_settled {
            changes.clear();
        }
        if step.is_none() && changes.is_empty() {
            return self.write_access_ready(observed, condition).await;
        }

        let result = async {
            if let Some(step) = &step {
                self.write_settings(observed, step).await?;
            }
            self.apply_changes(&changes).await
        };
        if let Err(error) = result.await {
            if !error.is_conflict() {
                self.write_access_ready(observed, Some(failed_condition(&error)))
                    .await?;
            }
            return Err(error);
        }

        let (reason, note) = match changes.last() {
            Some(Change::Enable) => ("AuthenticationEnabled", "authentication is enabled"),
            Some(Change::Disable) => ("AuthenticationOff", "authentication is disabled"),
            _ => return Ok(true),
        };
        self.publish(EventType::Normal, reason, note).await?;
        Ok(true)
    }

    /// Executes a step for the ConfigMap from which the members read their token issuers and client limits.
    async fn write_settings(&self, cluster: &Observed, step: &Step) -> Result<(), Error> {
        let executor = self.executor();
        let name = cluster.names.access_config_map();
        let result = match step {
            Step::WriteConfigMap { files, replaces } => {
                // `desired` only builds the metadata, which does not depend on `version`, `restart` or `requests`.
                let desired = Desired {
                    names: &cluster.names,
                    spec: &cluster.spec,
                    version: "",
                    restart: None,
                    requests: None,
                    takes_archive: None,
                    settings: &cluster.settings,
                };
                let metadata = desired.metadata(name, &cluster.names.labels());
                let config_map = json!({ "metadata": metadata, "data": files });
                let mut config_map: ConfigMap =
                    parse_object("the ConfigMap of issuers and limits", config_map)?;
                match replaces {
                    None => executor.create(cluster, config_map).await,
                    Some(target) => {
                        config_map.metadata.uid = Some(target.uid.clone());
                        config_map.metadata.resource_version =
                            Some(target.resource_version.clone());
                        let action = "write the ConfigMap of issuers and limits";
                        executor.replace(action, cluster, &config_map).await
                    }
                }
            }
            Step::DeleteConfigMap(target) => {
                let deleted = executor.delete::<ConfigMap>(cluster, &name, target);
                deleted.await
            }
            // A changed annotation makes the kubelet refresh the pod's mounted files at once.
            Step::Announce { pod, uid, hash } => {
                let annotations = json!({ ACCESS_FILES: hash });
                let change = json!({ "metadata": { "uid": uid, "annotations": annotations } });
                let annotated = executor.merge::<Pod>("annotate the pod", cluster, pod, change);
                annotated.await
            }
        };
        result.map(drop)
    }

    /// Writes the condition `AccessReady` if it differs. `state` is `(is_ready, reason)`; `None` removes the condition.
    /// Always returns false, because this write does not require another pass.
    async fn write_access_ready(
        &self,
        cluster: &Observed,
        state: Option<(bool, ConditionReason)>,
    ) -> Result<bool, Error> {
        let mut status = cluster.status.clone();
        let previous = status.condition(ACCESS_READY);
        let was_true = previous.is_some_and(|previous| {
            previous.status == "True" && previous.observed_generation == cluster.generation
        });
        match state {
            // An outage does not affect authentication, so the condition stays true. Other conditions report outages.
            Some((_, ConditionReason { reason, .. }))
                if was_true && ETCD_NOT_QUERIED_REASONS.contains(&reason) => {}
            Some(state) => {
                let generation = cluster.generation;
                let now = self.access_state.now;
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
