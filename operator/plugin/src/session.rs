//! The connection to Kubernetes, for API requests and for kubectl as a child process.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use crds::EtcdCluster;
use kube::{
    Api, Client, Config, Resource, ResourceExt,
    api::ListParams,
    config::{Cluster, KubeConfigOptions, Kubeconfig},
    core::NamespaceResourceScope,
};
use tokio::process::Command;

use crate::{cli::ConnectionFlags, cluster::join_or_none, proxy};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// A Kubernetes client, and the namespace that the command works in.
pub struct Session {
    pub client: Client,
    pub namespace: String,
    flags: ConnectionFlags,
}

impl Session {
    /// Reads the kubeconfig as kubectl does. It sends no request yet.
    pub async fn open(flags: ConnectionFlags) -> Result<Self> {
        let mut config = load_config(&flags)
            .await
            .context("could not load the kubeconfig (set KUBECONFIG or --kubeconfig)")?;
        config.connect_timeout = Some(CONNECT_TIMEOUT);
        config.read_timeout = Some(READ_TIMEOUT);
        let namespace = flags.namespace.clone().filter(|name| !name.is_empty());
        Ok(Self {
            namespace: namespace.unwrap_or_else(|| config.default_namespace.clone()),
            client: Client::try_from(config).context("could not use the kubeconfig")?,
            flags,
        })
    }

    pub fn api<K>(&self) -> Api<K>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
    {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    pub async fn list_clusters(&self) -> Result<Vec<EtcdCluster>> {
        match self.api().list(&ListParams::default()).await {
            Ok(list) => Ok(list.items),
            Err(error) if has_code(&error, 404) => {
                bail!("this Kubernetes has no CRD for EtcdClusters: install the operator")
            }
            Err(error) => Err(api_error("list EtcdClusters", error)),
        }
    }

    /// Reads a cluster. If it does not exist, the error lists those that do.
    pub async fn get_cluster(&self, name: &str) -> Result<EtcdCluster> {
        // A name with other characters is not requested, because they would change the path of the URL.
        if name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-') && !name.is_empty() {
            match self.api().get(name).await {
                Ok(cluster) => return Ok(cluster),
                Err(error) if has_code(&error, 404) => {}
                Err(error) => {
                    return Err(api_error(&format!("read the EtcdCluster {name}"), error));
                }
            }
        }
        let not_found = format!(
            "the namespace {} has no EtcdCluster {name:?}",
            self.namespace
        );
        let clusters = self.list_clusters().await.context(not_found.clone())?;
        let existing_names = join_or_none(clusters.iter().map(ResourceExt::name_any));
        // Point to other namespaces that have a cluster with this name. A user that may not list them gets no hint.
        let all_namespaces: Api<EtcdCluster> = Api::all(self.client.clone());
        let hints: String = all_namespaces
            .list(&ListParams::default())
            .await
            .into_iter()
            .flatten()
            .filter(|cluster| cluster.name_any() == name)
            .filter_map(|cluster| cluster.namespace())
            .map(|namespace| format!(". The namespace {namespace} has one: add -n {namespace}"))
            .collect();
        bail!("{not_found}. EtcdClusters there: {existing_names}{hints}")
    }

    /// A kubectl command for the same Kubernetes and namespace. It is killed when its handle is dropped.
    pub fn kubectl(&self) -> Command {
        let mut command = Command::new("kubectl");
        command.args(["--namespace", &self.namespace]);
        if let Some(context) = &self.flags.context {
            command.args(["--context", context]);
        }
        if let Some(path) = &self.flags.kubeconfig {
            command.arg("--kubeconfig").arg(path);
        }
        command.kill_on_drop(true);
        command
    }
}

pub fn read_kubeconfig(flags: &ConnectionFlags) -> Result<Kubeconfig> {
    let path = flags.kubeconfig.as_ref();
    Ok(path.map_or_else(Kubeconfig::read, Kubeconfig::read_from)?)
}

async fn load_config(flags: &ConnectionFlags) -> Result<Config> {
    let mut config = if flags.kubeconfig.is_none() && flags.context.is_none() {
        // Unlike a kubeconfig, `infer` also finds the service account inside a pod.
        Config::infer().await?
    } else {
        let options = KubeConfigOptions {
            context: flags.context.clone(),
            ..KubeConfigOptions::default()
        };
        Config::from_custom_kubeconfig(read_kubeconfig(flags)?, &options).await?
    };
    // A service account reaches its API server directly.
    if let Some(cluster) = selected_cluster(flags) {
        config.proxy_url = proxy::choose(&config.cluster_url, cluster.proxy_url)?;
    }
    Ok(config)
}

/// The kubeconfig's entry for the cluster of the context in use.
fn selected_cluster(flags: &ConnectionFlags) -> Option<Cluster> {
    let kubeconfig = read_kubeconfig(flags).ok()?;
    let name = flags.context.clone().or(kubeconfig.current_context)?;
    let mut contexts = kubeconfig.contexts.into_iter();
    let context = contexts.find(|entry| entry.name == name)?.context?;
    let mut clusters = kubeconfig.clusters.into_iter();
    clusters
        .find(|entry| entry.name == context.cluster)?
        .cluster
}

/// Whether the API server responded with this HTTP status code.
pub fn has_code(error: &kube::Error, code: u16) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == code)
}

/// An error with the API server's message, but without the dump of its whole response.
pub fn api_error(action: &str, error: kube::Error) -> anyhow::Error {
    match error {
        kube::Error::Api(status) => anyhow!("could not {action}: {}", status.message),
        other => anyhow::Error::new(other).context(format!("could not {action}")),
    }
}
