//! Executes each certificate [`Step`] with one request to the API server.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use mtls::{
    connect::ROOT,
    issue::{CertificateRequest, IssueError, IssueFn, Use},
};
use planner::{
    desired::{
        Desired,
        certificates::{Files, bundle_annotations, bundle_files, digest, secret_data},
    },
    metadata::ObjectVersion,
    names::{
        CERTIFICATES_ANNOTATION, CERTIFICATES_LOADED, CHANGED_AT_ANNOTATION,
        DESIRED_HASH_ANNOTATION, ROTATE_CA, Side,
    },
    observed::Observed,
    pki::{
        Authority, Certificate, Issuer, Key, Pair, SIGNING_BUNDLE, SIGNING_KEY, subject_alt_names,
    },
    step::certificates::CertificateStep as Step,
};
use serde_json::{Map, Value, json};

use super::{Executor, Outcome, api::with_preconditions};
use crate::{Error, etcd::Etcd};

/// Kubernetes' type of a Secret with a certificate and its key.
const TLS_SECRET_TYPE: &str = "kubernetes.io/tls";
/// Common name of the client certificate for applications. With authentication enabled it is their user name.
const CLIENT_COMMON_NAME: &str = "client";
/// All files that a CA's Secret may hold: the signing CA, its successor during a rotation, and still trusted old CAs.
const CA_FILES: [&str; 6] = [
    "tls.crt",
    "tls.key",
    SIGNING_KEY,
    "next.crt",
    "next.key",
    "old.crt",
];

/// A change to the Secret of a CA.
struct CaSecretChange<'a> {
    /// A merge patch for the Secret's data.
    data_patch: Value,
    /// The user's request for a rotation, if this change handles one.
    rotation_request: Option<&'a String>,
}

/// Concatenates certificates in PEM format.
fn join_pem<'a>(certificates: impl IntoIterator<Item = &'a Certificate>) -> String {
    certificates.into_iter().map(Certificate::pem).collect()
}

/// An entry of [`Files`].
fn file(name: &str, text: impl Into<String>) -> (String, String) {
    (name.to_owned(), text.into())
}

/// A merge patch for a Secret's data. It writes `files`, and deletes those of `obsolete_names` that `files` lacks.
fn secret_patch(files: &Files, obsolete_names: &[&str]) -> Value {
    let deleted = obsolete_names
        .iter()
        .map(|name| ((*name).to_owned(), Value::Null));
    let mut fields: Map<String, Value> = deleted.collect();
    let written = secret_data(files).into_iter();
    fields.extend(written.map(|(name, bytes)| (name, json!(bytes))));
    Value::Object(fields)
}

fn signing_key_file(issuer: &Issuer) -> Option<(String, String)> {
    Some(file(SIGNING_KEY, issuer.key.to_sec1()?.0))
}

fn missing_key_error(side: Side) -> Error {
    IssueError(format!("the key of the {} CA is missing", side.name())).into()
}

fn authority(observed: &Observed, side: Side) -> Result<&Authority, Error> {
    observed
        .pki
        .authority(side)
        .ok_or_else(|| missing_key_error(side))
}

/// The CA that currently signs the certificates of one side (client or peer).
fn issuer(observed: &Observed, side: Side) -> Result<&Issuer, Error> {
    authority(observed, side)?
        .current
        .as_ref()
        .ok_or_else(|| missing_key_error(side))
}

impl<E: Etcd> Executor<'_, E> {
    /// Executes one step.
    #[expect(
        clippy::too_many_lines,
        reason = "in one match, the compiler checks that each step has an arm"
    )]
    pub(crate) async fn execute_certificate_step(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
        step: &Step,
    ) -> Result<Outcome, Error> {
        let names = &observed.names;
        match step {
            Step::CreateCa {
                side,
                replaces,
                trusted_cas,
                first,
            } => {
                let issued =
                    (self.issue_certificate)(CertificateRequest::Authority(*side), observed.now)?;
                // The first CA signs at once. A later one is stored as the next CA until all members trust it.
                let file_stem = if *first { "tls" } else { "next" };
                let mut files = Files::from([
                    (format!("{file_stem}.crt"), issued.certificate),
                    (format!("{file_stem}.key"), issued.key),
                ]);
                // `old.crt` holds the CAs that stay trusted although they no longer sign.
                if !trusted_cas.is_empty() {
                    files.extend([file("old.crt", join_pem(trusted_cas))]);
                }
                self.write_new_ca(observed, desired, *side, replaces.as_ref(), &files)
                    .await
            }
            Step::CreateNextCa { side, authority } => {
                let issued =
                    (self.issue_certificate)(CertificateRequest::Authority(*side), observed.now)?;
                let files = Files::from([
                    file("next.crt", issued.certificate),
                    file("next.key", issued.key),
                ]);
                let change = CaSecretChange {
                    data_patch: secret_patch(&files, &[]),
                    rotation_request: observed.pki.rotation_request.as_ref(),
                };
                self.patch_ca_secret("create the next CA", observed, *side, authority, change)
                    .await
            }
            Step::SwitchToNextCa { side, authority } => {
                let files = files_after_switch(observed, *side)?;
                let change = CaSecretChange {
                    data_patch: secret_patch(&files, &CA_FILES),
                    rotation_request: None,
                };
                self.patch_ca_secret("switch to the next CA", observed, *side, authority, change)
                    .await
            }
            Step::RemoveOldCas { side, authority } => {
                let change = CaSecretChange {
                    data_patch: json!({ "old.crt": null }),
                    rotation_request: None,
                };
                self.patch_ca_secret("remove the previous CA", observed, *side, authority, change)
                    .await
            }
            Step::WriteSigningBundle(authority, bundle) => {
                let signer = observed.pki.client.iter().flat_map(|ca| &ca.current);
                let mut files = Files::from([file(SIGNING_BUNDLE, bundle)]);
                files.extend(signer.filter_map(signing_key_file));
                let data = secret_data(&files);
                let change = with_preconditions(authority, json!({ "data": data }));
                self.merge::<Secret>(
                    "write the signing bundle",
                    observed,
                    &names.authority(Side::Client),
                    change,
                )
                .await
            }
            Step::IssueMemberCertificates { member, replaces } => {
                let files = member_secret_files(self.issue_certificate, observed, *member)?;
                let Some(replaces) = replaces else {
                    let secret = desired.certificates(*member, &files)?;
                    return self.create(observed, secret).await;
                };
                let metadata = json!({ "annotations": { DESIRED_HASH_ANNOTATION: digest(&secret_data(&files)) } });
                let change = json!({ "metadata": metadata, "data": secret_data(&files) });
                let name = observed.names.certificates(*member);
                self.merge::<Secret>(
                    "renew certificates",
                    observed,
                    &name,
                    with_preconditions(replaces, change),
                )
                .await
            }
            Step::WriteCaBundles { replaces, trust } => match replaces {
                None => self.create(observed, desired.ca_config_map(trust)?).await,
                Some(preconditions) => {
                    let metadata = json!({ "annotations": bundle_annotations(trust) });
                    let change = json!({ "metadata": metadata, "data": bundle_files(trust) });
                    let change = with_preconditions(preconditions, change);
                    let name = names.ca_config_map();
                    self.merge::<ConfigMap>("write the CA bundle", observed, &name, change)
                        .await
                }
            },
            Step::WriteClientSecret {
                replaces,
                signed_by_next_ca,
            } => {
                self.write_client_secret(observed, desired, replaces.as_ref(), *signed_by_next_ca)
                    .await
            }
            Step::SaveOperatorCertificate { replaces } => {
                let external = observed
                    .pki
                    .external
                    .get(&Side::Client)
                    .ok_or_else(|| missing_key_error(Side::Client))?;
                self.write_tls_secret(
                    observed,
                    desired,
                    names.operator_secret(),
                    replaces.as_ref(),
                    &external.operator_client,
                )
                .await
            }
            Step::CertifyArchiver => {
                let replaces = observed
                    .pki
                    .archiver
                    .as_ref()
                    .map(|(preconditions, _)| preconditions);
                self.write_tls_secret(
                    observed,
                    desired,
                    names.archiver_secret(),
                    replaces,
                    &archiver_pair(self.issue_certificate, observed)?,
                )
                .await
            }
            Step::AnnounceCertificates {
                member,
                pod,
                presented,
            } => {
                // A changed annotation makes the kubelet refresh the pod's mounted files at once.
                self.annotate_pod(
                    observed,
                    *member,
                    pod,
                    json!({ CERTIFICATES_ANNOTATION: presented }),
                )
                .await
            }
            Step::RecordLoadedCertificates {
                member,
                pod,
                presented,
            } => {
                self.annotate_pod(
                    observed,
                    *member,
                    pod,
                    json!({ CERTIFICATES_LOADED: presented }),
                )
                .await
            }
            Step::DeleteSecret { name, secret } => {
                self.delete::<Secret>(observed, name, secret).await
            }
            Step::DeleteCaBundles(trust) => {
                self.delete::<ConfigMap>(observed, &names.ca_config_map(), trust)
                    .await
            }
        }
    }

    /// Writes the Secret for clients. `replaces` is the existing Secret; without one, it is created.
    async fn write_client_secret(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
        replaces: Option<&ObjectVersion>,
        signed_by_next_ca: bool,
    ) -> Result<Outcome, Error> {
        let files = client_secret_files(self.issue_certificate, observed, signed_by_next_ca)?;
        let name = observed.names.client_secret();
        // The time of the last change is reset only if the CA bundle changes, or the next CA starts to sign.
        let secret_with_same_cas = observed.pki.client_secret.as_ref().filter(|existing| {
            let certificate = existing.certificate.as_ref();
            let is_signed_by_next_ca = certificate.is_some_and(|certificate| {
                Some(&certificate.issuer) == next_client_ca_name(observed)
            });
            let has_same_bundle = files.get("ca.crt") == Some(&existing.trusted);
            let switches_signer = signed_by_next_ca && !is_signed_by_next_ca;
            has_same_bundle && !switches_signer
        });
        let since = secret_with_same_cas
            .and_then(|existing| existing.since)
            .unwrap_or(observed.now);
        let annotations = BTreeMap::from([(CHANGED_AT_ANNOTATION, since.to_string())]);

        match replaces {
            None => {
                let secret = desired.secret(name, TLS_SECRET_TYPE, &annotations, &files)?;
                self.create(observed, secret).await
            }
            Some(preconditions) => {
                let metadata = json!({ "annotations": annotations });
                let change = json!({ "metadata": metadata, "data": secret_data(&files) });
                let change = with_preconditions(preconditions, change);
                let action = "update the client Secret";
                self.merge::<Secret>(action, observed, &name, change).await
            }
        }
    }

    /// Writes a certificate and its key to a Secret. `replaces` is the existing Secret; without one, it is created.
    async fn write_tls_secret(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
        name: String,
        replaces: Option<&ObjectVersion>,
        Pair { certificates, key }: &Pair,
    ) -> Result<Outcome, Error> {
        let files = Files::from([file("tls.crt", certificates), file("tls.key", &key.0)]);
        let Some(preconditions) = replaces else {
            let secret = desired.secret(name, TLS_SECRET_TYPE, &BTreeMap::new(), &files)?;
            return self.create(observed, secret).await;
        };
        let change = with_preconditions(preconditions, json!({ "data": secret_data(&files) }));
        self.merge::<Secret>(
            &format!("update the Secret {name}"),
            observed,
            &name,
            change,
        )
        .await
    }

    /// Writes the files of a new CA to its Secret. `replaces` is the existing Secret; without one, it is created.
    async fn write_new_ca(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
        side: Side,
        replaces: Option<&ObjectVersion>,
        files: &Files,
    ) -> Result<Outcome, Error> {
        let request = observed.pki.rotation_request.as_ref();
        if let Some(preconditions) = replaces {
            let change = CaSecretChange {
                data_patch: secret_patch(files, &CA_FILES),
                rotation_request: request,
            };
            return self
                .patch_ca_secret("create a new CA", observed, side, preconditions, change)
                .await;
        }
        let mut annotations = BTreeMap::from([(CHANGED_AT_ANNOTATION, observed.now.to_string())]);
        annotations.extend(request.map(|request| (ROTATE_CA, request.clone())));
        let name = observed.names.authority(side);
        let secret = desired.secret(name, "Opaque", &annotations, files)?;
        self.create(observed, secret).await
    }

    /// Patches a CA's Secret, and annotates it with the current time and with the handled rotation request.
    async fn patch_ca_secret(
        &self,
        action: &str,
        observed: &Observed,
        side: Side,
        authority: &ObjectVersion,
        change: CaSecretChange<'_>,
    ) -> Result<Outcome, Error> {
        let mut annotations = json!({ CHANGED_AT_ANNOTATION: observed.now.to_string() });
        if let Some(request) = change.rotation_request {
            annotations[ROTATE_CA] = json!(request);
        }
        let patch =
            json!({ "metadata": { "annotations": annotations }, "data": change.data_patch });
        let name = observed.names.authority(side);
        self.merge::<Secret>(
            action,
            observed,
            &name,
            with_preconditions(authority, patch),
        )
        .await
    }
}

/// A CA's files after the next CA has become the signer. The previous CA's key is discarded.
fn files_after_switch(observed: &Observed, side: Side) -> Result<Files, Error> {
    let authority = authority(observed, side)?;
    let next = authority
        .next
        .as_ref()
        .ok_or_else(|| missing_key_error(side))?;
    let current = authority.current.iter().map(|issuer| &issuer.certificate);
    let mut files = Files::from([
        file("tls.crt", next.certificate.pem()),
        file("tls.key", &next.key.0),
    ]);
    let old_cas = join_pem(authority.old.iter().chain(current));
    // Its first CA must change together with the key.
    if side == Side::Client {
        files.extend([file(SIGNING_BUNDLE, next.certificate.pem() + &old_cas)]);
        files.extend(signing_key_file(next));
    }
    if !old_cas.is_empty() {
        files.extend([file("old.crt", old_cas)]);
    }
    Ok(files)
}

/// The files of a member's Secret: for each side the certificate, its key and its CAs.
fn member_secret_files(issue: &IssueFn, observed: &Observed, member: i64) -> Result<Files, Error> {
    let mut files = Files::new();
    for side in Side::ALL {
        let (Pair { certificates, key }, trusted) =
            member_certificate(issue, observed, member, side)?;
        files.extend([
            (format!("{}.crt", side.leaf()), certificates),
            (format!("{}.key", side.leaf()), key.0),
            file(side.bundle_file(), trusted),
        ]);
    }
    Ok(files)
}

/// Returns a member's certificate and key for one side (client or peer), and the PEM of the CAs that verify it.
fn member_certificate(
    issue: &IssueFn,
    observed: &Observed,
    member: i64,
    side: Side,
) -> Result<(Pair, String), Error> {
    let names = &observed.names;
    let pki = &observed.pki;
    // While new external certificates cannot be used yet, the cluster's own CA still renews the member's certificate.
    let renewing_issuer = pki.renewing_issuer(side, member);
    if !pki.can_certify(side, member) && renewing_issuer.is_none() {
        // No certificate is available for this side. Keep the current one, so that the other side can still be renewed.
        let current = pki
            .members
            .get(&member)
            .ok_or_else(|| missing_key_error(side))?;
        let pair = current
            .pairs
            .get(&side)
            .ok_or_else(|| missing_key_error(side))?;
        let issuers = current.issuers.get(&side).into_iter().flatten();
        return Ok((pair.clone(), join_pem(issuers)));
    }
    if let Some(external) = pki.external.get(&side)
        && renewing_issuer.is_none()
    {
        return Ok((external.presented.clone(), external.trusted.clone()));
    }

    let issuer = match renewing_issuer {
        Some(renewing_issuer) => renewing_issuer,
        None => issuer(observed, side)?,
    };
    let extra_sans = &observed.spec.tls.client.extra_sans;
    let hosts = subject_alt_names(
        names,
        member,
        side,
        &observed.settings.cluster_domain,
        extra_sans,
    );
    let name = names.member(member);
    let request = CertificateRequest::Leaf {
        issuer,
        name: &name,
        hosts: &hosts,
        r#use: Use::Member,
    };
    let issued = issue(request, observed.now)?;
    let pair = Pair {
        certificates: issued.certificate,
        key: Key(issued.key),
    };
    Ok((pair, issuer.certificate.pem()))
}

fn next_client_ca_name(observed: &Observed) -> Option<&String> {
    observed
        .pki
        .client
        .as_ref()?
        .next
        .as_ref()
        .map(|next| &next.certificate.name)
}

/// The files of the client Secret. While no CA can sign, only the CA bundle is updated.
fn client_secret_files(
    issue: &IssueFn,
    observed: &Observed,
    use_next_ca: bool,
) -> Result<Files, Error> {
    let trusted = observed
        .pki
        .trusted_by_clients()
        .ok_or_else(|| missing_key_error(Side::Client))?;
    let mut files = Files::from([file("ca.crt", trusted)]);
    let authority = observed.pki.client.as_ref();
    let issuer = authority.and_then(|authority| {
        if use_next_ca {
            authority.next.as_ref()
        } else {
            authority.current.as_ref()
        }
    });
    if let Some(issuer) = issuer {
        let request = CertificateRequest::Leaf {
            issuer,
            name: CLIENT_COMMON_NAME,
            hosts: &BTreeSet::new(),
            r#use: Use::Client,
        };
        let issued = issue(request, observed.now)?;
        files.extend([
            file("tls.crt", issued.certificate),
            file("tls.key", issued.key),
        ]);
    }
    Ok(files)
}

/// The archiver's client certificate and key. They are for the user root, because only root may stream the changes to
/// back up. If the cluster has no client CA that can sign, the archiver gets the operator's certificate.
fn archiver_pair(issue: &IssueFn, observed: &Observed) -> Result<Pair, Error> {
    let issuer = match issuer(observed, Side::Client) {
        Ok(issuer) => issuer,
        Err(error) => {
            return observed
                .pki
                .operator_client
                .clone()
                .and_then(|operator_client| operator_client.pair)
                .ok_or(error);
        }
    };
    let issued = issue(
        CertificateRequest::Leaf {
            issuer,
            name: ROOT,
            hosts: &BTreeSet::new(),
            r#use: Use::Client,
        },
        observed.now,
    )?;
    Ok(Pair {
        certificates: issued.certificate,
        key: Key(issued.key),
    })
}
