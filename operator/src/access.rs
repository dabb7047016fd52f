//! Access to a cluster: its EtcdUsers and EtcdRoles, its `spec.auth` and its `spec.clientLimits`.
//!
//! These are reconciled apart from the members, so that neither delays the other. One worker at a time handles all
//! objects of a cluster ([`workers`]), so two objects never race for a name. A cluster that has none of this has no
//! worker, and costs no request.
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
        store::Change,
    },
    desired::{Desired, certificates::secret_data, parse_object},
    event::EventType,
    message::ConditionReason,
    metadata::ObjectVersion,
    names::{ACCESS_FILES, ACCESS_FINALIZER},
    observed::Observed,
};
use serde_json::json;
use tracing::{info, warn};

use crate::{
    Error,
    act::{
        Executor,
        api::{api_error, as_manager, merge_params, with_preconditions, within_lease},
    },
    etcd::Etcd,
    observe::observe as observe_cluster,
    reconcile::{Context, PassOutcome, object_reference},
};

use self::{
    observe::{Memory, cluster_of, list_managed, read_secrets, read_settings, read_store},
    session::{Connect, Session},
};

/// The reasons of `AccessReady` that say only that etcd cannot be asked now.
const UNREACHABLE_REASONS: [&str; 2] = ["ClusterUnavailable", "ClusterPaused"];

/// One pass over the access objects of a cluster.
struct Pass<'a, E, S> {
    context: &'a Context<E>,
    access_state: ObservedAccess,
    /// The cluster, unless it is gone.
    observed: Option<Observed>,
    /// The members' settings, if the cluster has or had any.
    settings: Option<ObservedSettings>,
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
        () = context.shutdown.cancelled() => return Ok(PassOutcome::Waiting),
        pass = Box::pin(Pass::observe(context, connector, cluster, memory)) => pass?,
    };

    let access_state = &pass.access_state;
    let access = access_state
        .cluster
        .as_ref()
        .and_then(|cluster| cluster.access.as_ref());
    let has_objects = !access_state.roles.is_empty() || !access_state.users.is_empty();
    if !has_objects && pass.settings.is_none() && access.is_none() {
        return Ok(PassOutcome::Gone);
    }
    if let Some(outcome) = Box::pin(pass.prepare()).await? {
        return Ok(outcome);
    }

    let mut results = Vec::new();
    for role in &access_state.roles {
        results.push(Box::pin(pass.execute(role, plan_role(access_state, role))).await);
    }
    for user in &access_state.users {
        results.push(Box::pin(pass.execute(user, plan_user(access_state, user))).await);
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

    results
        .into_iter()
        .try_for_each(|result| result.map(drop))?;
    if let Some(outcome) = Box::pin(pass.record_applied()).await? {
        return Ok(outcome);
    }

    let is_waiting = pass.observed.as_ref().is_some_and(|observed| {
        pass.session.is_none() && !observed.spec.paused && !observed.spec.hibernated
    });
    Ok(if is_waiting {
        PassOutcome::Waiting
    } else {
        PassOutcome::Resting
    })
}

/// The first rule in a file of limits that would never match, as the server's own parser finds it.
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
        let client = &context.client;
        let now = (context.clock)();
        let (roles, users) = tokio::try_join!(
            list_managed::<EtcdRole>(client, key),
            list_managed::<EtcdUser>(client, key)
        )?;
        let observed = observe_cluster(client, &context.etcd, &context.settings, now, key, None)
            .await?
            .filter(|observed| !observed.deleting);

        let mut pass = Self {
            context,
            access_state: ObservedAccess {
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

        read_secrets(client, &mut pass.access_state, memory).await?;
        let (Some(observed), Some(mut cluster)) =
            (&pass.observed, pass.access_state.cluster.take())
        else {
            return Ok(pass);
        };
        if has_settings(&observed.spec, &observed.status) {
            pass.settings = Some(read_settings(client, observed).await?);
        }

        let read = read_store(
            connector,
            observed,
            (&mut pass.access_state, &cluster),
            memory,
        )
        .await;
        cluster.store = read.map(|(store, session)| {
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
            fence: &context.fence,
            issue_certificate: &context.issue_certificate,
        }
    }

    fn api<K: Managed>(&self, object: &K) -> Api<K> {
        let namespace = object.namespace().unwrap_or_default();
        Api::namespaced(self.context.client.clone(), &namespace)
    }

    /// Records the names that are about to be deleted, and deletes those that a restore has brought back. Both come
    /// before the plans of the objects. Returns the outcome of the pass if it did either.
    async fn prepare(&self) -> Result<Option<PassOutcome>, Error> {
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
        self.call(&deletions).await?;
        let deletions: Vec<String> = deletions.iter().map(Change::to_string).collect();
        let note = format!("done again after the restore: {}", deletions.join("; "));
        self.publish(EventType::Normal, "DeletedAgain", &note)
            .await?;
        Ok(Some(PassOutcome::Again))
    }

    /// Records that a new or restored etcd cluster has the declared users and roles, and reports its other users. Returns
    /// the outcome of the pass if that was due.
    async fn record_applied(&self) -> Result<Option<PassOutcome>, Error> {
        let cluster = self.access_state.cluster.as_ref();
        let Some(status) =
            cluster.and_then(|cluster| status_when_applied(&self.access_state, cluster))
        else {
            return Ok(None);
        };
        let undeclared = status.undeclared_users.join(", ");
        if self.write_access_status(Some(status)).await? && !undeclared.is_empty() {
            let note = format!(
                "the restored data have users without an EtcdUser, with the passwords and roles of that moment. Delete \
                 those that were revoked since: {undeclared}"
            );
            self.publish(EventType::Warning, "UndeclaredUsers", &note)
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
    async fn publish(&self, kind: EventType, reason: &str, note: &str) -> Result<(), Error> {
        let regarding = object_reference(&self.cluster()?.names);
        self.context
            .publish(&regarding, kind, (reason, "Apply"), note)
            .await;
        Ok(())
    }

    /// Writes the status of `desired` if it differs, and keeps `stored` at the version that the API server has.
    async fn write_status<K: Managed>(&self, stored: &mut K, mut desired: K) -> Result<(), Error> {
        *desired.meta_mut() = stored.meta().clone();
        if desired == *stored {
            return Ok(());
        }

        let action = "write the status";
        let api = self.api(stored);
        let name = stored.name_any();
        let write = async {
            let written = api.replace_status(&name, &as_manager(), &desired).await;
            written.map_err(api_error(action))
        };
        let written = within_lease(&self.context.fence, action, write).await?;

        let before = ready_condition(stored).map(|before| before.reason.clone());
        *stored = written;
        let is_expected =
            |reason: &str| reason == "Applying" || UNREACHABLE_REASONS.contains(&reason);
        if let Some(ready) = ready_condition(stored)
            && ready.status != "True"
            && before.as_ref() != Some(&ready.reason)
            && !is_expected(&ready.reason)
        {
            let regarding = stored.object_ref(&());
            let content = (&*ready.reason, "Observe");
            self.context
                .publish(&regarding, EventType::Warning, content, &ready.message)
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
        if self.context.shutdown.is_cancelled() {
            return Ok(false);
        }

        let mut stored = observed.clone();
        self.write_status(&mut stored, decision.object).await?;
        let result = match decision.action {
            Action::Rest => return Ok(false),
            Action::AddFinalizer => self.set_finalizer(&stored, true).await,
            Action::RemoveFinalizer => self.set_finalizer(&stored, false).await,
            Action::Change { changes, then } => match self.change(&stored, &changes).await {
                Ok(()) => self.write_status(&mut stored, *then).await,
                failed => failed,
            },
            Action::Certify { secret, replaces } => self.certify(&stored, secret, replaces).await,
            Action::DeleteSecret(name, target) => {
                let executor = self.executor();
                let cluster = self.cluster()?;
                let deleted = executor.delete::<Secret>(cluster, &name, &target);
                deleted.await.map(drop)
            }
        };

        if let Err(error) = &result
            && !error.is_conflict()
        {
            warn!(kind = %K::kind(&()), name = stored.name_any(), %error, "failed to apply");
            let failed = with_ready(stored.clone(), failure(error), self.access_state.now);
            self.write_status(&mut stored, failed).await?;
        }
        result.map(|()| true)
    }

    /// The cluster. No plan needs it once it is gone.
    fn cluster(&self) -> Result<&Observed, Error> {
        self.observed.as_ref().ok_or_else(|| Error::Etcd {
            action: "reach the cluster".to_owned(),
            response: "it does not exist".to_owned(),
        })
    }

    async fn set_finalizer<K: Managed>(&self, object: &K, is_set: bool) -> Result<(), Error> {
        let mut finalizers = object.finalizers().to_vec();
        finalizers.retain(|finalizer| finalizer != ACCESS_FINALIZER);
        finalizers.extend(is_set.then(|| ACCESS_FINALIZER.to_owned()));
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
        within_lease(&self.context.fence, action, patch).await
    }

    /// Makes changes in etcd, up to the first that fails.
    async fn call(&self, changes: &[Change]) -> Result<(), Error> {
        for change in changes {
            let action = change.to_string();
            let call = async {
                let result = match &self.session {
                    Some(session) => session.change(change).await,
                    None => Err("no member is reachable".to_owned()),
                };
                result.map_err(|response| Error::Etcd {
                    action: action.clone(),
                    response,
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
            let regarding = object.object_ref(&());
            let content = ("Changed", "Apply");
            self.context
                .publish(&regarding, EventType::Normal, content, &note)
                .await;
        }
        Ok(())
    }

    /// Writes a new certificate for the name that an object manages. The Secret is deleted with the object.
    async fn certify<K: Managed>(
        &self,
        user: &K,
        secret: String,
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
        let data = secret_data(&BTreeMap::from([
            ("ca.crt".to_owned(), signer.trusted.clone()),
            ("tls.crt".to_owned(), issued.certificate),
            ("tls.key".to_owned(), issued.key),
        ]));

        let executor = self.executor();
        let cluster = self.cluster()?;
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
            executor.create(cluster, secret).await?;
        }
        info!(user = name, secret, "issued a certificate");
        Ok(())
    }

    /// Executes the plan for `spec.auth`. Authentication is enabled only after the users and roles are in etcd, so that
    /// their clients keep their access. Returns whether another pass has more to see.
    async fn apply_settings(&self, are_users_settled: bool) -> Result<bool, Error> {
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
            return self.report(observed, condition).await;
        }
        changes.retain(|_| are_users_settled);
        if step.is_none() && changes.is_empty() {
            return self.report(observed, condition).await;
        }

        let result = async {
            if let Some(step) = &step {
                self.write_settings(observed, step).await?;
            }
            self.call(&changes).await
        };
        if let Err(error) = result.await {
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
        self.publish(EventType::Normal, reason, note).await?;
        Ok(true)
    }

    async fn write_settings(&self, cluster: &Observed, step: &Step) -> Result<(), Error> {
        let executor = self.executor();
        let name = cluster.names.access_config_map();
        let result = match step {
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
            Step::DeleteMap(target) => {
                let deleted = executor.delete::<ConfigMap>(cluster, &name, target);
                deleted.await
            }
            Step::Announce { pod, uid, hash } => {
                let annotations = json!({ ACCESS_FILES: hash });
                let change = json!({ "metadata": { "uid": uid, "annotations": annotations } });
                let annotated = executor.merge::<Pod>("annotate the pod", cluster, pod, change);
                annotated.await
            }
        };
        result.map(drop)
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
            Some((_, cause)) if was_true && UNREACHABLE_REASONS.contains(&cause.reason) => {}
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
