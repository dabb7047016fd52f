//! Executes each certificate [`Step`], with one call.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use serde_json::{Map, Value, json};

use crate::{
    Error,
    act::{Executor, Outcome, with_preconditions},
    desired::Desired,
    etcd::Etcd,
    names::{CERTIFICATES, CERTIFICATES_SHOWN, ROTATE_CA, SINCE, WANTED},
    observe::{Observed, Target},
};

use super::{
    Authority, Certificate, Issuer, Key, Side, Step,
    connect::ROOT,
    external::Pair,
    issue::{CertificateRequest, IssueFn, Use},
    objects::{Files, bundle_annotations, bundle_files, digest, secret_data},
    subject_alt_names,
};

/// Kubernetes' type of a Secret with a certificate and its key.
const PAIR: &str = "kubernetes.io/tls";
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
    let gone = all.iter().map(|name| ((*name).to_owned(), Value::Null));
    let mut fields: Map<String, Value> = gone.collect();
    let there = secret_data(files).into_iter();
    fields.extend(there.map(|(name, bytes)| (name, json!(bytes))));
    Value::Object(fields)
}

fn missing_key_error(side: Side) -> Error {
    Error::Certificate(format!("the key of the {} CA is missing", side.name()))
}

fn authority(seen: &Observed, side: Side) -> Result<&Authority, Error> {
    seen.pki
        .authority(side)
        .ok_or_else(|| missing_key_error(side))
}

fn issuer(seen: &Observed, side: Side) -> Result<&Issuer, Error> {
    let current = authority(seen, side)?.current.as_ref();
    current.ok_or_else(|| missing_key_error(side))
}

impl<E: Etcd> Executor<'_, E> {
    /// Executes one step.
    pub(crate) async fn execute_certificate_step(
        &self,
        seen: &Observed,
        desired: &Desired<'_>,
        step: &Step,
    ) -> Result<Outcome, Error> {
        match step {
            Step::Found {
                side,
                replaces,
                believed,
                first,
            } => {
                let minted = (self.mint)(CertificateRequest::Authority(*side), seen.now)?;
                let name = if *first { "tls" } else { "next" };
                let mut files = Files::from([
                    (format!("{name}.crt"), minted.certificate),
                    (format!("{name}.key"), minted.key),
                ]);
                if !believed.is_empty() {
                    files.extend([file("old.crt", join_pem(believed))]);
                }
                self.create_authority(seen, desired, *side, replaces.as_ref(), &files)
                    .await
            }
            Step::Prepare { side, authority } => {
                let minted = (self.mint)(CertificateRequest::Authority(*side), seen.now)?;
                let files = Files::from([
                    file("next.crt", minted.certificate),
                    file("next.key", minted.key),
                ]);
                let asked = seen.pki.asked.as_ref();
                self.rotate(
                    "create the next CA",
                    seen,
                    *side,
                    authority,
                    (secret_patch(&files, &[]), asked),
                )
                .await
            }
            Step::Switch { side, authority } => {
                let files = files_after_switch(seen, *side)?;
                let change = (secret_patch(&files, &AUTHORITY_FILES), None);
                self.rotate("switch to the next CA", seen, *side, authority, change)
                    .await
            }
            Step::Forget { side, authority } => {
                let change = (json!({ "old.crt": null }), None);
                self.rotate("remove the previous CA", seen, *side, authority, change)
                    .await
            }
            Step::Certify { member, replaces } => {
                let files = member_secret_files(self.mint, seen, *member)?;
                let Some(replaces) = replaces else {
                    let secret = desired.certificates(*member, &files)?;
                    return self.create("Secret", seen, secret).await;
                };
                let notes = json!({ "annotations": { WANTED: digest(&secret_data(&files)) } });
                let change = json!({ "metadata": notes, "data": secret_data(&files) });
                let name = seen.names.certificates(*member);
                self.merge::<Secret>(
                    "renew certificates",
                    seen,
                    &name,
                    with_preconditions(replaces, change),
                )
                .await
            }
            other => self.distribute_certificates(seen, desired, other).await,
        }
    }

    /// Executes the steps that change neither a CA nor a member's certificates.
    async fn distribute_certificates(
        &self,
        seen: &Observed,
        desired: &Desired<'_>,
        step: &Step,
    ) -> Result<Outcome, Error> {
        let names = &seen.names;
        match step {
            Step::Publish { replaces, trust } => match replaces {
                None => {
                    self.create("ConfigMap", seen, desired.ca_config_map(trust)?)
                        .await
                }
                Some(target) => {
                    let notes = json!({ "annotations": bundle_annotations(trust) });
                    let change = json!({ "metadata": notes, "data": bundle_files(trust) });
                    let change = with_preconditions(target, change);
                    let name = names.ca_config_map();
                    self.merge::<ConfigMap>("write the CA bundle", seen, &name, change)
                        .await
                }
            },
            Step::Equip { replaces, by_next } => {
                let files = for_clients(self.mint, seen, *by_next)?;
                let name = names.client_secret();
                let known = seen.pki.clients.as_ref();
                let known = known.filter(|known| {
                    let own = known.certificate.as_ref();
                    let is_same = own.is_some_and(|own| Some(&own.issuer) == next_name(seen));
                    files.get("ca.crt") == Some(&known.trusted) && (is_same || !by_next)
                });
                let since = known.and_then(|known| known.since).unwrap_or(seen.now);
                let notes = BTreeMap::from([(SINCE, since.to_string())]);
                match replaces {
                    None => {
                        let secret = desired.secret(name, PAIR, &notes, &files)?;
                        self.create("Secret", seen, secret).await
                    }
                    Some(target) => {
                        let notes = json!({ "annotations": notes });
                        let change = json!({ "metadata": notes, "data": secret_data(&files) });
                        let change = with_preconditions(target, change);
                        let action = "update the client Secret";
                        self.merge::<Secret>(action, seen, &name, change).await
                    }
                }
            }
            Step::Keep { replaces } => {
                let given = seen.pki.given.get(&Side::Client);
                let given = given.ok_or_else(|| missing_key_error(Side::Client))?;
                self.write_pair(
                    seen,
                    desired,
                    names.caller_secret(),
                    replaces.as_ref(),
                    &given.caller,
                )
                .await
            }
            Step::CertifyArchiver => {
                let replaces = seen.pki.archiver.as_ref().map(|(target, _)| target);
                self.write_pair(
                    seen,
                    desired,
                    names.archiver_secret(),
                    replaces,
                    &for_archiver(self.mint, seen)?,
                )
                .await
            }
            Step::Tell { member, pod, shown } => {
                self.annotate_pod(seen, *member, pod, json!({ CERTIFICATES: shown }))
                    .await
            }
            Step::Note { member, pod, shown } => {
                self.annotate_pod(seen, *member, pod, json!({ CERTIFICATES_SHOWN: shown }))
                    .await
            }
            Step::Discard { name, secret } => {
                self.delete::<Secret>("Secret", seen, name, secret).await
            }
            Step::Unpublish(trust) => {
                self.delete::<ConfigMap>("ConfigMap", seen, &names.ca_config_map(), trust)
                    .await
            }
            _ => Ok(Outcome::NotYet),
        }
    }

    async fn write_pair(
        &self,
        seen: &Observed,
        desired: &Desired<'_>,
        name: String,
        replaces: Option<&Target>,
        Pair { certificates, key }: &Pair,
    ) -> Result<Outcome, Error> {
        let files = Files::from([file("tls.crt", certificates), file("tls.key", &key.0)]);
        let Some(target) = replaces else {
            let secret = desired.secret(name, PAIR, &BTreeMap::new(), &files)?;
            return self.create("Secret", seen, secret).await;
        };
        let change = with_preconditions(target, json!({ "data": secret_data(&files) }));
        self.merge::<Secret>(&format!("update the Secret {name}"), seen, &name, change)
            .await
    }

    async fn annotate_pod(
        &self,
        seen: &Observed,
        member: i64,
        pod: &str,
        notes: Value,
    ) -> Result<Outcome, Error> {
        let change = json!({ "metadata": { "uid": pod, "annotations": notes } });
        self.merge::<Pod>("annotate the pod", seen, &seen.names.pod(member), change)
            .await
    }

    async fn create_authority(
        &self,
        seen: &Observed,
        desired: &Desired<'_>,
        side: Side,
        replaces: Option<&Target>,
        files: &Files,
    ) -> Result<Outcome, Error> {
        let asked = seen.pki.asked.as_ref();
        if let Some(target) = replaces {
            let change = (secret_patch(files, &AUTHORITY_FILES), asked);
            return self
                .rotate("create a new CA", seen, side, target, change)
                .await;
        }
        let mut notes = BTreeMap::from([(SINCE, seen.now.to_string())]);
        notes.extend(asked.map(|asked| (ROTATE_CA, asked.clone())));
        let name = seen.names.authority(side);
        let secret = desired.secret(name, "Opaque", &notes, files)?;
        self.create("Secret", seen, secret).await
    }

    /// Patches a CA's Secret, and records the time and the rotation request that this handles.
    async fn rotate(
        &self,
        action: &str,
        seen: &Observed,
        side: Side,
        authority: &Target,
        (data, asked): (Value, Option<&String>),
    ) -> Result<Outcome, Error> {
        let mut notes = json!({ SINCE: seen.now.to_string() });
        if let Some(asked) = asked {
            notes[ROTATE_CA] = json!(asked);
        }
        let change = json!({ "metadata": { "annotations": notes }, "data": data });
        let name = seen.names.authority(side);
        self.merge::<Secret>(action, seen, &name, with_preconditions(authority, change))
            .await
    }
}

/// A CA's files after the next CA has become the signer. The previous CA's key is discarded.
fn files_after_switch(seen: &Observed, side: Side) -> Result<Files, Error> {
    let authority = authority(seen, side)?;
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
fn member_secret_files(mint: &IssueFn, seen: &Observed, member: i64) -> Result<Files, Error> {
    let mut files = Files::new();
    for side in Side::ALL {
        let (Pair { certificates, key }, trusted) = leaf(mint, seen, member, side)?;
        files.extend([
            (format!("{}.crt", side.leaf()), certificates),
            (format!("{}.key", side.leaf()), key.0),
            file(side.bundle_file(), trusted),
        ]);
    }
    Ok(files)
}

/// A member's certificate and key for one side, and their CAs.
fn leaf(mint: &IssueFn, seen: &Observed, member: i64, side: Side) -> Result<(Pair, String), Error> {
    let (names, pki) = (&seen.names, &seen.pki);
    let renewing = pki.renewing_issuer(side, member);
    if !pki.can_certify(side, member) && renewing.is_none() {
        // Keep the current certificate, so that the other side is still renewed before it expires.
        let own = pki
            .members
            .get(&member)
            .ok_or_else(|| missing_key_error(side))?;
        let pair = own
            .pairs
            .get(&side)
            .ok_or_else(|| missing_key_error(side))?;
        let issuers = own.issuers.get(&side).into_iter().flatten();
        return Ok((pair.clone(), join_pem(issuers)));
    }
    if let Some(given) = pki.given.get(&side).filter(|_| renewing.is_none()) {
        return Ok((given.shown.clone(), given.trusted.clone()));
    }
    let issuer = renewing.map_or_else(|| issuer(seen, side), Ok)?;
    let more = &seen.spec.tls.client.extra_sans;
    let hosts = subject_alt_names(names, member, side, &seen.settings.cluster_domain, more);
    let name = names.member(member);
    let order = CertificateRequest::Leaf {
        issuer,
        name: &name,
        hosts: &hosts,
        r#use: Use::Member,
    };
    let minted = mint(order, seen.now)?;
    let pair = Pair {
        certificates: minted.certificate,
        key: Key(minted.key),
    };
    Ok((pair, issuer.certificate.pem()))
}

fn next_name(seen: &Observed) -> Option<&String> {
    let next = seen.pki.client.as_ref()?.next.as_ref();
    next.map(|next| &next.certificate.name)
}

/// The files of the client Secret. While no CA can sign, only the CA bundle is updated.
fn for_clients(mint: &IssueFn, seen: &Observed, by_next: bool) -> Result<Files, Error> {
    let trusted = seen.pki.trusted_by_clients();
    let trusted = trusted.ok_or_else(|| missing_key_error(Side::Client))?;
    let mut files = Files::from([file("ca.crt", trusted)]);
    let authority = seen.pki.client.as_ref();
    let issuer = authority.and_then(|authority| {
        if by_next {
            authority.next.as_ref()
        } else {
            authority.current.as_ref()
        }
    });
    if let Some(issuer) = issuer {
        let order = CertificateRequest::Leaf {
            issuer,
            name: CLIENT,
            hosts: &BTreeSet::new(),
            r#use: Use::Client,
        };
        let minted = mint(order, seen.now)?;
        files.extend([
            file("tls.crt", minted.certificate),
            file("tls.key", minted.key),
        ]);
    }
    Ok(files)
}

/// A certificate for the user root, which the journal requires. Without a CA of the cluster it is the operator's own.
fn for_archiver(mint: &IssueFn, seen: &Observed) -> Result<Pair, Error> {
    let issuer = match issuer(seen, Side::Client) {
        Ok(issuer) => issuer,
        Err(lost) => {
            return seen
                .pki
                .caller
                .clone()
                .and_then(|caller| caller.pair)
                .ok_or(lost);
        }
    };
    let minted = mint(
        CertificateRequest::Leaf {
            issuer,
            name: ROOT,
            hosts: &BTreeSet::new(),
            r#use: Use::Client,
        },
        seen.now,
    )?;
    Ok(Pair {
        certificates: minted.certificate,
        key: Key(minted.key),
    })
}
