//! Builds the objects for backups and restores. All their pods run `cairn` from the image of the members.

use contract::backup::{FAILURE_CODES_VARIABLE, WRITER_VARIABLE, Writer};
use crds::{
    EtcdBackup, EtcdRestore,
    backup::{ArchiveVolume, Backup, Moment},
    quantity,
    requests::{Undo, UndoLeases},
};
use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{PersistentVolumeClaim, Pod},
};
use kube::Resource;
use serde_json::{Value, json};

use crate::{
    archive::{Location, Origin},
    desired::{
        DATA_MOUNT_PATH, Desired, SpecError,
        builder::PodBuilder,
        compare::{annotate_desired_hash, hash},
        parse_object,
        pods::SECRET_MODE,
        pvc_spec, to_json,
    },
    facts::volumes::DEFAULT_QUOTA,
    names::{
        ARCHIVER_COMPONENT, BACKUP_OF_LABEL, BASE_BACKUP_ANNOTATION, CLASS_ANNOTATION, CLUSTER_UID,
        COMPONENT, METRICS_PORT, PLAN_VOLUME, REPOSITORY, SIZE_ANNOTATION, Side, TASK_COMPONENT,
        TEMPLATE_HASH, UNDO_OF_LABEL,
    },
    schedule::Schedule,
};

/// How long backups are kept by default: 14 days.
const DEFAULT_KEEP: &str = "336h";

/// The volume for temporary files.
const SCRATCH_VOLUME: &str = "scratch";
/// Temporary files take up to this many times the size of the database.
const SCRATCH_PER_DATABASE: u64 = 3;
const EPHEMERAL_STORAGE: &str = "ephemeral-storage";

const VELERO_EXCLUSION: &str = "velero.io/exclude-from-backup";

/// The schedule of bases, if the spec has one, or what is wrong with it.
pub(super) fn base_schedule(backup: &Backup) -> Option<Result<Schedule, String>> {
    let cron = backup.schedule.as_ref()?;
    Some(Schedule::read(cron, backup.time_zone.as_deref()))
}

impl Desired<'_> {
    /// The archiver's Deployment. The archiver reads its Secrets only at startup, so `secrets_hash` is part of the pod
    /// template: a changed Secret restarts the pod.
    pub fn archiver_deployment(
        &self,
        backup: &Backup,
        secrets_hash: &str,
        stopped: bool,
    ) -> Result<Deployment, SpecError> {
        let mut builder = self.archive_writer_pod("backup run", backup);
        builder.add_flag(
            "listen-metrics-url",
            format!("http://0.0.0.0:{METRICS_PORT}"),
        );
        if let Some(interval) = &backup.base_interval {
            builder.add_flag("base-interval", interval);
        }
        // A mistyped schedule must not stop the backups. The condition BackupHealthy reports it.
        if let (Some(cron), Some(Ok(_))) = (&backup.schedule, base_schedule(backup)) {
            builder.add_flag("base-schedule", cron);
            builder.add_flag(
                "base-time-zone",
                backup.time_zone.as_deref().unwrap_or("UTC"),
            );
        }
        let keep = &backup.keep;
        builder.add_flag("keep", keep.within.as_deref().unwrap_or(DEFAULT_KEEP));
        for (flag, count) in [
            ("last", keep.last),
            ("hourly", keep.hourly),
            ("daily", keep.daily),
            ("weekly", keep.weekly),
            ("monthly", keep.monthly),
        ] {
            builder
                .args
                .extend(count.map(|count| format!("--keep-{flag}={count}")));
        }

        // A restored archiver would write to the bucket under the name of the original. An archive on a volume is
        // copied along, and Velero's file system backup needs the pod for that.
        let mut labels = self.names.labels();
        if backup.volume.is_none() {
            for labels in [&mut labels, &mut builder.labels] {
                labels.insert(VELERO_EXCLUSION.to_owned(), "true".to_owned());
            }
        }

        let mut template = self.pod_template(builder, ARCHIVER_COMPONENT);
        let container = &mut template["spec"]["containers"][0];
        let livez = json!({ "path": "/livez", "port": "metrics" });
        container["ports"] = json!([{ "name": "metrics", "containerPort": METRICS_PORT }]);
        container["readinessProbe"] =
            json!({ "httpGet": livez, "periodSeconds": 5, "timeoutSeconds": 5 });
        // With the default period of 10 seconds, 18 failures are three minutes.
        container["livenessProbe"] =
            json!({ "httpGet": livez, "timeoutSeconds": 5, "failureThreshold": 18 });
        template["metadata"]["annotations"][TEMPLATE_HASH] =
            json!(hash(&json!([template, secrets_hash])));

        let mut deployment = json!({
            "metadata": self.metadata(self.names.archiver(), &labels),
            "spec": {
                "replicas": i32::from(!stopped),
                "revisionHistoryLimit": 1,
                // `Recreate` would wait forever for a pod on a failed node. If that pod still runs, it does no harm.
                "strategy": { "type": "RollingUpdate", "rollingUpdate": { "maxSurge": 0, "maxUnavailable": 1 } },
                "selector": { "matchLabels": { CLUSTER_UID: self.names.label_uid, COMPONENT: ARCHIVER_COMPONENT } },
                "template": template,
            },
        });
        deployment["metadata"]["annotations"][REPOSITORY] = json!(self.repository());
        annotate_desired_hash(&mut deployment);
        parse_object("the archiver", deployment)
    }

    /// The PVC of the archive. It has no owner: backups outlive their cluster.
    pub fn archive_volume(
        &self,
        volume: &ArchiveVolume,
    ) -> Result<PersistentVolumeClaim, SpecError> {
        // An admission policy may change both, so the PVC records what the spec has asked for.
        let mut annotations = json!({ SIZE_ANNOTATION: volume.size });
        if let Some(class) = &volume.storage_class_name {
            annotations[CLASS_ANNOTATION] = json!(class);
        }
        let pvc = json!({
            "metadata": { "name": self.names.archiver(), "labels": { BACKUP_OF_LABEL: self.names.cluster }, "annotations": annotations },
            "spec": pvc_spec(&to_json(&volume.size), volume.storage_class_name.as_deref()),
        });
        parse_object("the PVC of the archive", pvc)
    }

    /// A pod that takes one base backup, with `cairn backup now`.
    pub fn backup_pod(&self, name: &str, backup: &Backup) -> Result<Pod, SpecError> {
        self.task_pod(name, self.archive_writer_pod("backup now", backup))
    }

    /// A pod that checks the archive with `backup list`. Its result is its exit code and, after a failure, the end of
    /// its log.
    pub fn archive_check_pod(&self, name: &str, backup: &Backup) -> Result<Pod, SpecError> {
        let location = Location::of_backup(self.names, backup);
        let builder = PodBuilder::new("backup list", &location, &self.settings.cluster_domain);
        self.bare_pod(name, builder)
    }

    /// A pod that restores a point in time to the PVC of a member, as the only member of a new cluster.
    pub fn restore_pod(
        &self,
        number: i64,
        from: &Origin,
        keep_users: bool,
        restore_users: bool,
    ) -> Result<Pod, SpecError> {
        let names = self.names;
        let member = self.names.member(number);
        let (mut builder, restore_point) = match from {
            Origin::Archive(archive, moment) => (
                PodBuilder::new("backup restore", archive, &self.settings.cluster_domain),
                moment,
            ),
            Origin::Upload(sha256) => {
                let args =
                    ["backup", "restore", &format!("--stdin-sha256={sha256}")].map(str::to_owned);
                (
                    PodBuilder {
                        args: args.into(),
                        reads_stdin: true,
                        ..PodBuilder::default()
                    },
                    &Moment::default(),
                )
            }
        };
        builder.add_mount(
            "data",
            DATA_MOUNT_PATH,
            json!({ "persistentVolumeClaim": { "claimName": member } }),
        );
        builder.add_flag("data-dir", format!("{DATA_MOUNT_PATH}/data"));
        builder.add_flag("name", &member);
        // Member numbers are never reused, so this yields a new cluster ID.
        builder.add_flag(
            "initial-cluster",
            format!("{member}={}", names.peer_url(number)),
        );
        builder.add_flag("initial-cluster-token", names.token());
        builder.add_flag("cluster-uid", &names.identity);
        if !builder.reads_stdin {
            builder.add_flag("keep-users", keep_users);
            builder
                .args
                .extend(restore_users.then(|| "--restore-users".to_owned()));
        }

        let target_flags = [
            restore_point
                .time
                .as_ref()
                .map(|time| format!("--to={time}")),
            restore_point
                .revision
                .map(|revision| format!("--to=revision={revision}")),
            restore_point
                .index
                .map(|index| format!("--to=index={index}")),
            restore_point
                .history
                .as_ref()
                .map(|history| format!("--history={history}")),
        ];
        builder.args.extend(target_flags.into_iter().flatten());

        // A local volume is bound where this pod runs. On the node of an old member, its successor is sure to fit.
        let members = json!({ "topologyKey": "kubernetes.io/hostname", "labelSelector": { "matchLabels": names.pod_selector() } });
        builder.spec["affinity"]["podAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"] =
            json!([{ "weight": 100, "podAffinityTerm": members }]);
        builder.spec["topologySpreadConstraints"] = json!(self.required_topologies());
        self.task_pod(&names.restore_pod(number), builder)
    }

    /// A pod that does nothing, and needs of a node all that a member does: its volumes, resources and affinity. It
    /// lacks the operator's own anti-affinity, because the other members will be gone.
    pub fn placement_pod(&self, name: &str, number: i64, has_wal: bool) -> Result<Pod, SpecError> {
        let mut builder = PodBuilder {
            args: vec!["--version".to_owned()],
            ..PodBuilder::default()
        };
        let wal = has_wal.then(|| ("wal", self.names.wal_volume(number)));
        for (volume, pvc) in [("data", self.names.member(number))].into_iter().chain(wal) {
            builder.add_mount(
                volume,
                &format!("/{volume}"),
                json!({ "persistentVolumeClaim": { "claimName": pvc } }),
            );
        }
        builder.spec["affinity"] = to_json(&self.spec.pod.affinity);
        builder.spec["topologySpreadConstraints"] = json!(self.required_topologies());
        builder.resources = Some(self.pod(number)["containers"][0]["resources"].clone());
        self.bare_pod(name, builder)
    }

    /// The PVC for the plan of an undo. A plan has two values of each key, which fit where a member's data does.
    pub fn plan_volume(
        &self,
        name: &str,
        request: &EtcdRestore,
    ) -> Result<PersistentVolumeClaim, SpecError> {
        let storage = &self.spec.storage;
        let pvc = json!({
            "metadata": {
                "name": name,
                "labels": { UNDO_OF_LABEL: self.names.cluster, VELERO_EXCLUSION: "true" },
                "ownerReferences": [request.owner_ref(&())],
            },
            "spec": pvc_spec(&to_json(&storage.size), storage.storage_class_name.as_deref()),
        });
        parse_object("the PVC of the plan", pvc)
    }

    /// A pod that writes the earlier state of a prefix from the archive into the cluster, with `cairn undo`.
    pub fn undo_pod(
        &self,
        name: &str,
        backup: &Backup,
        undo: &Undo,
        plan_volume: Option<&str>,
    ) -> Result<Pod, SpecError> {
        let is_archive_writer = false;
        let mut builder = self.client_pod("undo --yes", backup, is_archive_writer);
        // Kubernetes would replace $(NAME) in an argument with a variable, which may hold a credential.
        builder.add_flag("prefix", undo.prefix.replace('$', "$$"));
        if let Some(pvc) = plan_volume {
            builder.add_mount(
                PLAN_VOLUME,
                "/plan",
                json!({ "persistentVolumeClaim": { "claimName": pvc } }),
            );
            let flag = match (&undo.resume, &undo.revert) {
                (Some(_), _) => "resume",
                (_, Some(_)) => "revert",
                _ => "plan-file",
            };
            builder.add_flag(flag, "/plan/undo.plan");
        }
        if undo.original().is_some() {
            return self.task_pod(name, builder);
        }

        let revision = undo.to.revision.map(|revision| revision.to_string());
        builder.add_flag("to", undo.to.time.clone().or(revision).unwrap_or_default());
        if let Some(history) = &undo.to.history {
            builder.add_flag("history", history);
            builder.add_flag("other-history", true);
        }
        builder.add_flag("only-missing", undo.only_missing);
        let leases = match undo.leases {
            UndoLeases::Skip => "skip",
            UndoLeases::Attach => "attach",
            UndoLeases::Detach => "detach",
        };
        builder.add_flag("leases", leases);
        self.task_pod(name, builder)
    }

    /// An EtcdBackup that represents a scheduled base backup, or requests a new one if `base` is `None`.
    pub fn backup_request(&self, name: &str, base: Option<&str>) -> Result<EtcdBackup, SpecError> {
        let mut metadata = self.metadata(name.to_owned(), &self.names.labels());
        if let Some(base) = base {
            metadata["annotations"] = json!({ BASE_BACKUP_ANNOTATION: base });
        }
        parse_object(
            "the EtcdBackup",
            json!({ "metadata": metadata, "spec": { "cluster": self.names.cluster } }),
        )
    }

    /// A pod that reads from the members and writes to the archive.
    fn archive_writer_pod(&self, command: &str, backup: &Backup) -> PodBuilder {
        let is_archive_writer = true;
        let mut builder = self.client_pod(command, backup, is_archive_writer);
        let writer = Writer {
            name: format!("{}/{}", self.names.namespace, self.names.cluster),
            // Not the UID in the labels, which a backup tool copies to another Kubernetes.
            uid: self.names.uid.clone(),
            takes_over: self.takes_archive.map(str::to_owned),
        };
        // Kubernetes would replace $(NAME) with a variable, which may hold a credential.
        let value = json!(writer).to_string().replace('$', "$$");
        builder
            .env
            .push(json!({ "name": WRITER_VARIABLE, "value": value }));
        builder
    }

    /// A pod that calls the members and opens the archive. Only the commands that write to it have all flags.
    fn client_pod(&self, command: &str, backup: &Backup, is_archive_writer: bool) -> PodBuilder {
        let names = self.names;
        let location = Location::of_backup(names, backup);
        let mut builder = PodBuilder::new(command, &location, &self.settings.cluster_domain);
        if backup.allow_unencrypted && is_archive_writer {
            builder.add_flag("allow-unencrypted", true);
        }
        builder.add_flag("endpoints", names.endpoint(&names.service_host()));
        if is_archive_writer {
            builder.add_flag("cluster", true);
        }
        if let Some(password) = self.spec.root_password().filter(|_| !names.uses_tls) {
            builder.add_flag("user", "root");
            let entry = json!({ "name": password.name, "key": password.key });
            builder.env.push(
                json!({ "name": "ETCDCTL_PASSWORD", "valueFrom": { "secretKeyRef": entry } }),
            );
        }

        if names.tls_mode().has_certificates() {
            let sources = json!([
                { "secret": { "name": names.archiver_secret() } },
                { "configMap": { "name": names.ca_config_map() } },
            ]);
            builder.add_mount(
                "client-tls",
                "/tls",
                json!({ "projected": { "defaultMode": SECRET_MODE, "sources": sources } }),
            );
            builder.add_flag("cacert", format!("/tls/{}", Side::Client.bundle_file()));
            builder.add_flag("cert", "/tls/tls.crt");
            builder.add_flag("key", "/tls/tls.key");
        }

        // Temporary files go to an ephemeral PVC if `spec.backup.scratch` is set, otherwise to an emptyDir.
        let scratch = backup.scratch.as_ref().map(|scratch| {
            let spec = pvc_spec(
                &to_json(&scratch.size),
                scratch.storage_class_name.as_deref(),
            );
            json!({ "ephemeral": { "volumeClaimTemplate": { "spec": spec } } })
        });
        builder.add_mount(
            SCRATCH_VOLUME,
            "/scratch",
            scratch.unwrap_or(json!({ "emptyDir": {} })),
        );
        builder.add_flag("scratch-dir", "/scratch");
        builder
    }

    /// A pod whose result is in its container's termination message.
    fn task_pod(&self, name: &str, mut builder: PodBuilder) -> Result<Pod, SpecError> {
        builder.add_flag("result-file", "/dev/termination-log");
        self.bare_pod(name, builder)
    }

    /// A bare pod instead of a Job: the planner decides about retries, and a sidecar would keep a Job from completing.
    fn bare_pod(&self, name: &str, mut builder: PodBuilder) -> Result<Pod, SpecError> {
        builder.spec["restartPolicy"] = json!("Never");
        builder
            .env
            .push(json!({ "name": FAILURE_CODES_VARIABLE, "value": "true" }));
        // A restored pod would run its task again.
        builder
            .labels
            .insert(VELERO_EXCLUSION.to_owned(), "true".to_owned());
        let mut pod = self.pod_template(builder, TASK_COMPONENT);
        pod["metadata"]["name"] = json!(name);
        pod["metadata"]["annotations"][REPOSITORY] = json!(self.repository());
        pod["metadata"]["ownerReferences"] = json!([self.owner()]);
        parse_object("the pod", pod)
    }

    /// The space for temporary files on the node. It ends at the default quota, so that the pod fits on small nodes.
    fn scratch_request(&self) -> String {
        let quota = self
            .spec
            .etcd
            .quota_backend_bytes
            .as_ref()
            .and_then(quantity::bytes);
        let database = quota.unwrap_or(DEFAULT_QUOTA).min(DEFAULT_QUOTA);
        // The API server would rewrite any other form than the canonical one, which would then look like an edit.
        format!("{}Gi", (SCRATCH_PER_DATABASE * database).div_ceil(1 << 30))
    }

    /// Builds the metadata and spec of a pod, with the settings that all pods of the cluster share.
    fn pod_template(&self, mut builder: PodBuilder, component: &str) -> Value {
        let mut labels = self.shared_pod_labels();
        labels.extend(self.names.labels().into_iter().chain(builder.labels));
        labels.insert(COMPONENT.to_owned(), component.to_owned());
        // Without `spec.backup`, the pod restores a new cluster. A ResourceQuota may require limits.
        let resources = match &self.spec.backup {
            Some(backup) => backup.resources.as_ref(),
            None => self.spec.pod.resources.as_ref(),
        };
        let default_resources = json!({ "requests": { "cpu": "50m", "memory": "128Mi" } });
        let mut resources = builder
            .resources
            .unwrap_or(resources.map_or(default_resources, to_json));
        // GKE Autopilot evicts a pod that uses more of the node's disk than it requests, by default 1Gi.
        let is_on_node =
            |volume: &Value| volume["name"] == SCRATCH_VOLUME && volume["emptyDir"].is_object();
        let is_configured = ["requests", "limits"]
            .iter()
            .any(|part| !resources[part][EPHEMERAL_STORAGE].is_null());
        if builder.volumes.iter().any(is_on_node) && !is_configured {
            resources["requests"][EPHEMERAL_STORAGE] = json!(self.scratch_request());
        }
        let container = self.container_with(json!({
            "args": builder.args,
            "env": builder.env,
            "volumeMounts": builder.mounts,
            "stdin": builder.reads_stdin.then_some(true),
            "stdinOnce": builder.reads_stdin.then_some(true),
            "resources": resources,
        }));
        builder.spec["containers"] = json!([container]);
        builder.spec["volumes"] = json!(builder.volumes);
        json!({
            "metadata": { "labels": labels, "annotations": self.pod_annotations(SCRATCH_VOLUME) },
            "spec": self.pod_with(builder.spec),
        })
    }
}
