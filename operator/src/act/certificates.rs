//! Executes each certificate [`Step`], with one call.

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
    names::{CERTIFICATES, CERTIFICATES_LOADED, DESIRED_HASH, ROTATE_CA, SINCE, Side},
    observed::Observed,
    pki::{Authority, Certificate, Issuer, Key, Pair, step::Step, subject_alt_names},
};
use serde_json::{Map, Value, json};

use crate::{Error, etcd::Etcd};

use super::{Executor, Outcome, api::with_preconditions};

/// Kubernetes' type of a Secret with a certificate and its key.
const TLS_SECRET_TYPE: &str = "kubernetes.io/tls";
/// Common name of the client certificate for applications. With authentication enabled it is their user name.
const CLIENT: &str = "client";
/// All files that a CA's Secret may hold.
const AUTHORITY_FILES: [&str; 5] = ["tls.crt", "tls.key", "next.crt", "next.key", "old.crt"];

fn join_pem<'a>(certificates: impl IntoIterator<Item = &'a Certificate>) -> String {
    certificates.into_iter().map(Certificate::pem).collect()
}

fn file(name: &str, text: impl Into<String>) -> (String, String) {
    (name.to_owned(), text.into())
}

/// A merge patch for a Secret's data. It writes `files`, and deletes the other entries in `all`.
fn secret_patch(files: &Files, all: &[&str]) -> Value {
    let deleted = all.iter().map(|name| ((*name).to_owned(), Value::Null));
    let mut fields: Map<String, Value> = deleted.collect();
    let written = secret_data(files).into_iter();
    fields.extend(written.map(|(name, bytes)| (name, json!(bytes))));
    Value::Object(fields)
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

fn issuer(observed: &Observed, side: Side) -> Result<&Issuer, Error> {
    authority(observed, side)?
        .current
        .as_ref()
        .ok_or_else(|| missing_key_error(side))
}

impl<E: Etcd> Executor<'_, E> {
    /// Executes one step.
    pub(crate) async fn execute_certificate_step(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
        step: &Step,
    ) -> Result<Outcome, Error> {
        match step {
            Step::CreateCa {
                side,
                replaces,
                trusted_cas,
                first,
            } => {
                let issued =
                    (self.issue_certificate)(CertificateRequest::Authority(*side), observed.now)?;
                let name = if *first { "tls" } else { "next" };
                let mut files = Files::from([
                    (format!("{name}.crt"), issued.certificate),
                    (format!("{name}.key"), issued.key),
                ]);
                if !trusted_cas.is_empty() {
                    files.extend([file("old.crt", join_pem(trusted_cas))]);
                }
                self.create_authority(observed, desired, *side, replaces.as_ref(), &files)
                    .await
            }
            Step::CreateNextCa { side, authority } => {
                let issued =
                    (self.issue_certificate)(CertificateRequest::Authority(*side), observed.now)?;
                let files = Files::from([
                    file("next.crt", issued.certificate),
                    file("next.key", issued.key),
                ]);
                let request = observed.pki.rotation_request.as_ref();
                self.rotate(
                    "create the next CA",
                    observed,
                    *side,
                    authority,
                    (secret_patch(&files, &[]), request),
                )
                .await
            }
            Step::SwitchToNextCa { side, authority } => {
                let files = files_after_switch(observed, *side)?;
                let change = (secret_patch(&files, &AUTHORITY_FILES), None);
                self.rotate("switch to the next CA", observed, *side, authority, change)
                    .await
            }
            Step::RemoveOldCas { side, authority } => {
                let change = (json!({ "old.crt": null }), None);
                self.rotate("remove the previous CA", observed, *side, authority, change)
                    .await
            }
            Step::IssueMemberCertificates { member, replaces } => {
                let files = member_secret_files(self.issue_certificate, observed, *member)?;
                let Some(replaces) = replaces else {
                    let secret = desired.certificates(*member, &files)?;
                    return self.create(observed, secret).await;
                };
                let annotations =
                    json!({ "annotations": { DESIRED_HASH: digest(&secret_data(&files)) } });
                let change = json!({ "metadata": annotations, "data": secret_data(&files) });
                let name = observed.names.certificates(*member);
                self.merge::<Secret>(
                    "renew certificates",
                    observed,
                    &name,
                    with_preconditions(replaces, change),
                )
                .await
            }
            other => self.distribute_certificates(observed, desired, other).await,
        }
    }

    /// Executes the steps that change neither a CA nor a member's certificates.
    async fn distribute_certificates(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
        step: &Step,
    ) -> Result<Outcome, Error> {
        let names = &observed.names;
        match step {
            Step::WriteCaBundles { replaces, trust } => match replaces {
                None => self.create(observed, desired.ca_config_map(trust)?).await,
                Some(target) => {
                    let annotations = json!({ "annotations": bundle_annotations(trust) });
                    let change = json!({ "metadata": annotations, "data": bundle_files(trust) });
                    let change = with_preconditions(target, change);
                    let name = names.ca_config_map();
                    self.merge::<ConfigMap>("write the CA bundle", observed, &name, change)
                        .await
                }
            },
            Step::WriteClientSecret { replaces, by_next } => {
                let files = client_secret_files(self.issue_certificate, observed, *by_next)?;
                let name = names.client_secret();
                let existing = observed.pki.client_secret.as_ref().filter(|existing| {
                    let certificate = existing.certificate.as_ref();
                    let is_by_next_ca = certificate.is_some_and(|certificate| {
                        Some(&certificate.issuer) == next_name(observed)
                    });
                    files.get("ca.crt") == Some(&existing.trusted) && (is_by_next_ca || !by_next)
                });
                let since = existing
                    .and_then(|existing| existing.since)
                    .unwrap_or(observed.now);
                let annotations = BTreeMap::from([(SINCE, since.to_string())]);
                match replaces {
                    None => {
                        let secret = desired.secret(name, TLS_SECRET_TYPE, &annotations, &files)?;
                        self.create(observed, secret).await
                    }
                    Some(target) => {
                        let annotations = json!({ "annotations": annotations });
                        let change =
                            json!({ "metadata": annotations, "data": secret_data(&files) });
                        let change = with_preconditions(target, change);
                        let action = "update the client Secret";
                        self.merge::<Secret>(action, observed, &name, change).await
                    }
                }
            }
            Step::SaveOperatorCertificate { replaces } => {
                let external = observed
                    .pki
                    .external
                    .get(&Side::Client)
                    .ok_or_else(|| missing_key_error(Side::Client))?;
                self.write_pair(
                    observed,
                    desired,
                    names.operator_secret(),
                    replaces.as_ref(),
                    &external.operator_client,
                )
                .await
            }
            Step::CertifyArchiver => {
                let replaces = observed.pki.archiver.as_ref().map(|(target, _)| target);
                self.write_pair(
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
                self.annotate_pod(observed, *member, pod, json!({ CERTIFICATES: presented }))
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
            _ => Ok(Outcome::NotYet),
        }
    }

    async fn write_pair(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
        name: String,
        replaces: Option<&ObjectVersion>,
        Pair { certificates, key }: &Pair,
    ) -> Result<Outcome, Error> {
        let files = Files::from([file("tls.crt", certificates), file("tls.key", &key.0)]);
        let Some(target) = replaces else {
            let secret = desired.secret(name, TLS_SECRET_TYPE, &BTreeMap::new(), &files)?;
            return self.create(observed, secret).await;
        };
        let change = with_preconditions(target, json!({ "data": secret_data(&files) }));
        self.merge::<Secret>(
            &format!("update the Secret {name}"),
            observed,
            &name,
            change,
        )
        .await
    }

    async fn create_authority(
        &self,
        observed: &Observed,
        desired: &Desired<'_>,
        side: Side,
        replaces: Option<&ObjectVersion>,
        files: &Files,
    ) -> Result<Outcome, Error> {
        let request = observed.pki.rotation_request.as_ref();
        if let Some(target) = replaces {
            let change = (secret_patch(files, &AUTHORITY_FILES), request);
            return self
                .rotate("create a new CA", observed, side, target, change)
                .await;
        }
        let mut annotations = BTreeMap::from([(SINCE, observed.now.to_string())]);
        annotations.extend(request.map(|request| (ROTATE_CA, request.clone())));
        let name = observed.names.authority(side);
        let secret = desired.secret(name, "Opaque", &annotations, files)?;
        self.create(observed, secret).await
    }

    /// Patches a CA's Secret, and records the time and the rotation request that this handles.
    async fn rotate(
        &self,
        action: &str,
        observed: &Observed,
        side: Side,
        authority: &ObjectVersion,
        (data, request): (Value, Option<&String>),
    ) -> Result<Outcome, Error> {
        let mut annotations = json!({ SINCE: observed.now.to_string() });
        if let Some(request) = request {
            annotations[ROTATE_CA] = json!(request);
        }
        let change = json!({ "metadata": { "annotations": annotations }, "data": data });
        let name = observed.names.authority(side);
        self.merge::<Secret>(
            action,
            observed,
            &name,
            with_preconditions(authority, change),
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
    let old = join_pem(authority.old.iter().chain(current));
    if !old.is_empty() {
        files.extend([file("old.crt", old)]);
    }
    Ok(files)
}

/// The files of a member's Secret: for each side the certificate, its key and its CAs.
fn member_secret_files(issue: &IssueFn, observed: &Observed, member: i64) -> Result<Files, Error> {
    let mut files = Files::new();
    for side in Side::ALL {
        let (Pair { certificates, key }, trusted) = member_leaf(issue, observed, member, side)?;
        files.extend([
            (format!("{}.crt", side.leaf()), certificates),
            (format!("{}.key", side.leaf()), key.0),
            file(side.bundle_file(), trusted),
        ]);
    }
    Ok(files)
}

/// A member's certificate and key for one side, and their CAs.
fn member_leaf(
    issue: &IssueFn,
    observed: &Observed,
    member: i64,
    side: Side,
) -> Result<(Pair, String), Error> {
    let names = &observed.names;
    let pki = &observed.pki;
    let renewing = pki.renewing_issuer(side, member);
    if !pki.can_certify(side, member) && renewing.is_none() {
        // Keep the current certificate, so that the other side is still renewed before it expires.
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
    if let Some(external) = pki.external.get(&side).filter(|_| renewing.is_none()) {
        return Ok((external.presented.clone(), external.trusted.clone()));
    }

    let issuer = renewing.map_or_else(|| issuer(observed, side), Ok)?;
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

fn next_name(observed: &Observed) -> Option<&String> {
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
    by_next: bool,
) -> Result<Files, Error> {
    let trusted = observed
        .pki
        .trusted_by_clients()
        .ok_or_else(|| missing_key_error(Side::Client))?;
    let mut files = Files::from([file("ca.crt", trusted)]);
    let authority = observed.pki.client.as_ref();
    let issuer = authority.and_then(|authority| {
        if by_next {
            authority.next.as_ref()
        } else {
            authority.current.as_ref()
        }
    });
    if let Some(issuer) = issuer {
        let request = CertificateRequest::Leaf {
            issuer,
            name: CLIENT,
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

/// A certificate for the user root, which the journal requires. Without a CA of the cluster it is the operator's own.
fn archiver_pair(issue: &IssueFn, observed: &Observed) -> Result<Pair, Error> {
    let issuer = match issuer(observed, Side::Client) {
        Ok(issuer) => issuer,
        Err(error) => {
            return observed
                .pki
                .operator_client
                .clone()
                .and_then(|caller| caller.pair)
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
