//! Writes the client Service. It is created with all of its settings, and never becomes a load balancer by an edit.

use k8s_openapi::api::core::v1::Service;
use kube::api::{Patch, PatchParams};
use planner::{
    common::{Common, Kind},
    desired::Desired,
    metadata::{ObjectVersion, annotation, is_labelled},
    names::CLIENT_ADDRESS,
    observed::Observed,
};
use serde_json::json;

use super::{
    Executor, Outcome,
    api::{MANAGER, api_error, with_preconditions, within_lease},
};
use crate::{Error, etcd::Etcd};

impl<E: Etcd> Executor<'_, E> {
    /// Creates the Service, if possible with the cluster IP of the one that it replaces.
    pub(super) async fn create_client_service(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
    ) -> Result<Outcome, Error> {
        let names = &observed.names;
        let mut service = desired.client_service()?;
        // An apply does not notice that the name is taken.
        self.try_create(observed, service.clone()).await?;
        let peer_service = self.read_service(observed, &names.peer_service()).await?;
        let address = peer_service.and_then(|peer| annotation(&peer.metadata, CLIENT_ADDRESS));

        // It is created by an apply, because a later apply removes only those fields that an apply has set.
        let parameters = PatchParams::apply(MANAGER);
        let expected = service.clone();
        Common::of_object(
            &observed.spec,
            names,
            Kind::Service,
            &names.client_service(),
        )
        .add_to(&mut service.metadata);
        if address.is_some() {
            let mut service = service.clone();
            service.spec.get_or_insert_default().cluster_ip = address;
            match self
                .patch_and_verify(observed, &expected, &parameters, &Patch::Apply(&service))
                .await
            {
                // Another Service has taken the address. The name still works with a new one.
                Err(error) if error.status_code() == Some(422) => {}
                result => return result,
            }
        }
        self.patch_and_verify(observed, &expected, &parameters, &Patch::Apply(&service))
            .await
    }

    /// Restores the desired state of the Service, by an edit if that is safe.
    pub(super) async fn change_client_service(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
    ) -> Result<Outcome, Error> {
        let name = observed.names.client_service();
        let existing = self.read_service(observed, &name).await?;
        let Some(existing) =
            existing.filter(|service| is_labelled(&service.metadata, &observed.names))
        else {
            // The next pass sees that the Service is gone.
            return Ok(Outcome::NotYet);
        };
        let version = ObjectVersion::of(&existing.metadata);
        let address = existing
            .spec
            .as_ref()
            .and_then(|spec| spec.cluster_ip.clone());
        let mut service = desired.client_service()?;
        if !desired.needs_new_client_service(&existing) {
            Common::keep(&existing.metadata, &mut service.metadata);
            service.spec.get_or_insert_default().cluster_ip = address;
            let change = Patch::Apply(with_preconditions(&version, json!(service)));
            return self
                .patch_and_verify(
                    observed,
                    &service,
                    &PatchParams::apply(MANAGER).force(),
                    &change,
                )
                .await;
        }

        if existing.metadata.deletion_timestamp.is_none() {
            // Clients keep the old Service if the new one would be refused.
            self.try_create(observed, service).await?;
            // The address must outlast the old Service, and this process.
            let record = json!({ "metadata": { "annotations": { CLIENT_ADDRESS: address } } });
            let action = "record the address of the client Service";
            self.merge::<Service>(action, observed, &observed.names.peer_service(), record)
                .await?;
            self.delete::<Service>(observed, &name, &version).await?;
        }
        // A finalizer keeps the Service until the cloud has removed its load balancer. An error defers only this step.
        if self.read_service(observed, &name).await?.is_some() {
            return Err(Error::ServiceTerminating(name));
        }
        self.create_client_service(observed, desired).await
    }

    async fn read_service(
        &self,
        observed: &Observed,
        name: &str,
    ) -> Result<Option<Service>, Error> {
        let action = format!("read Service {name}");
        let read = async {
            self.api(observed)
                .get_opt(name)
                .await
                .map_err(api_error(&action))
        };
        within_lease(self.lease_deadline, &action, read).await
    }
}
