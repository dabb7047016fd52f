//! The file of issuers: its format and its rules.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use serde::Deserialize;

use crate::{
    limits::{DEFAULT_REFRESH_SECONDS, MAX_ISSUERS, REFRESH_SECONDS_RANGE},
    location::CheckedUrl,
};

/// Where an issuer serves its discovery document, below its URL.
const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";
/// The discovery document of OAuth servers without OpenID Connect (RFC 8414).
const OAUTH_METADATA: &str = "oauth-authorization-server";
/// Maximum length of an issuer's name, which must be a DNS label.
const MAX_NAME_BYTES: usize = 63;
/// etcd's administrator. No token may map to this user.
const ROOT: &str = "root";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    issuers: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Entry {
    name: String,
    url: String,
    audiences: Vec<String>,
    #[serde(rename = "discoveryURL")]
    discovery_url: Option<String>,
    #[serde(rename = "jwksURL")]
    jwks_url: Option<String>,
    jwks_file: Option<PathBuf>,
    ca_file: Option<PathBuf>,
    token_file: Option<PathBuf>,
    refresh_seconds: Option<u64>,
    user_claim: Option<String>,
    user_prefix: Option<String>,
    groups_claim: Option<String>,
    #[serde(default)]
    required_claims: BTreeMap<String, String>,
}

/// The checked settings of an issuer.
#[derive(Clone, Debug)]
pub(crate) struct Issuer {
    pub source: IssuerSource,
    pub audiences: Vec<String>,
    pub user_claim: String,
    pub user_prefix: String,
    pub groups_claim: String,
    pub required_claims: BTreeMap<String, String>,
}

/// An issuer, and how its keys are fetched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IssuerSource {
    /// A DNS label, so it is safe in file names and in labels of metrics.
    pub name: String,
    /// The claim `iss` of its tokens.
    pub issuer_url: String,
    pub key_source: KeySource,
    /// The discovery document to try if the default one fails.
    pub fallback: Option<CheckedUrl>,
    pub ca_file: Option<PathBuf>,
    pub token_file: Option<PathBuf>,
    pub refresh_interval: Duration,
}

/// Where an issuer's keys come from: a discovery document that names their URL, that URL itself, or a local file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum KeySource {
    Discovery(CheckedUrl),
    KeySet(CheckedUrl),
    File(PathBuf),
}

/// Parses and validates the file of issuers, which is YAML or JSON.
pub(crate) fn parse(bytes: &[u8]) -> Result<Vec<Issuer>, String> {
    let text = units::decode_text(bytes).map_err(|error| error.to_string())?;
    parse_text(&text).map_err(|problem| problem + &units::no_break_space_hint(&text))
}

fn parse_text(text: &str) -> Result<Vec<Issuer>, String> {
    if text.trim().is_empty() {
        return Err("it is empty; for no issuers, write \"issuers: []\"".to_owned());
    }
    let file: File = serde_saphyr::from_str(text).map_err(|error| {
        // The first line has the problem and its position. The others quote the file.
        let error = error.to_string();
        let line = error.lines().next().unwrap_or_default();
        line.trim_start_matches("error: ").to_owned()
    })?;
    if file.issuers.len() > MAX_ISSUERS {
        return Err(format!("it has more than {MAX_ISSUERS} issuers"));
    }
    let mut issuers: Vec<Issuer> = Vec::new();
    for entry in file.issuers {
        let name = entry.name.clone();
        let with_issuer_name = |problem| format!("issuer {name:?}: {problem}");
        let issuer = entry.into_valid_issuer().map_err(with_issuer_name)?;
        for earlier in &issuers {
            check_distinct(&issuer, earlier).map_err(with_issuer_name)?;
        }
        issuers.push(issuer);
    }
    Ok(issuers)
}

/// Checks that two issuers differ in name and URL, and that their user names cannot collide.
fn check_distinct(issuer: &Issuer, earlier: &Issuer) -> Result<(), String> {
    let earlier_name = &earlier.source.name;
    let prefix = &issuer.user_prefix;
    let earlier_prefix = &earlier.user_prefix;
    if issuer.source.name == *earlier_name {
        Err("two issuers have this name: rename one".to_owned())
    } else if issuer.source.issuer_url == earlier.source.issuer_url {
        Err(format!(
            "issuer {earlier_name:?} has the same url: list all audiences in one entry"
        ))
    } else if prefix.starts_with(earlier_prefix) || earlier_prefix.starts_with(prefix) {
        Err(format!(
            "its userPrefix {prefix:?} overlaps {earlier_prefix:?} of issuer {earlier_name:?}, so one could name the users of the \
             other: choose prefixes of which neither begins with the other"
        ))
    } else {
        Ok(())
    }
}

impl Entry {
    fn into_valid_issuer(self) -> Result<Issuer, String> {
        if !is_dns_label(&self.name) {
            return Err(format!(
                "name must be a DNS label: up to {MAX_NAME_BYTES} lower-case letters, digits and inner hyphens"
            ));
        }
        if self.url.is_empty() {
            return Err("url is empty: set it to the claim iss of the tokens".to_owned());
        }
        if self.audiences.is_empty() || self.audiences.iter().any(String::is_empty) {
            return Err(
                "audiences needs one or more values, none of them empty: list the claim aud of the tokens that are \
                 meant for this server"
                    .to_owned(),
            );
        }

        let key_source = self.key_source()?;
        // Only the default discovery URL has a fallback: the issuer's OAuth metadata.
        let uses_default_discovery =
            matches!(key_source, KeySource::Discovery(_)) && self.discovery_url.is_none();
        let url = CheckedUrl::parse(&self.url)
            .ok()
            .filter(|_| uses_default_discovery);
        let fallback = url.and_then(|url| url.well_known(OAUTH_METADATA));

        let refresh_seconds = self.refresh_seconds.unwrap_or(DEFAULT_REFRESH_SECONDS);
        if !REFRESH_SECONDS_RANGE.contains(&refresh_seconds) {
            let (min, max) = REFRESH_SECONDS_RANGE.into_inner();
            return Err(format!("refreshSeconds must be from {min} to {max}"));
        }

        let user_claim = self.user_claim.unwrap_or_else(|| "sub".to_owned());
        if user_claim.is_empty() || self.required_claims.contains_key("") {
            return Err("userClaim or requiredClaims has an empty claim name".to_owned());
        }
        let default_prefix = format!("{}:", self.name);
        let user_prefix = self.user_prefix.unwrap_or_else(|| default_prefix.clone());
        if ROOT.starts_with(&user_prefix) {
            return Err(format!(
                "with the userPrefix {user_prefix:?} a token could name the user {ROOT}: set a prefix such as \
                 {default_prefix:?}"
            ));
        }

        Ok(Issuer {
            source: IssuerSource {
                name: self.name,
                issuer_url: self.url,
                key_source,
                fallback,
                ca_file: self.ca_file,
                token_file: self.token_file,
                refresh_interval: Duration::from_secs(refresh_seconds),
            },
            audiences: self.audiences,
            user_claim,
            user_prefix,
            groups_claim: self.groups_claim.unwrap_or_else(|| "groups".to_owned()),
            required_claims: self.required_claims,
        })
    }

    fn key_source(&self) -> Result<KeySource, String> {
        let parse_url = |field: &str, url: &str| {
            CheckedUrl::parse(url).map_err(|problem| format!("{field}: {problem}"))
        };
        match (&self.discovery_url, &self.jwks_url, &self.jwks_file) {
            (None, None, None) => {
                // By default, discovery starts below the issuer's URL, which must itself be valid.
                parse_url("url", &self.url)?;
                let url = format!("{}{DISCOVERY_PATH}", self.url.trim_end_matches('/'));
                parse_url("url", &url).map(KeySource::Discovery)
            }
            (Some(url), None, None) => parse_url("discoveryURL", url).map(KeySource::Discovery),
            (None, Some(url), None) => parse_url("jwksURL", url).map(KeySource::KeySet),
            (None, None, Some(path)) => Ok(KeySource::File(path.clone())),
            _ => Err("set only one of discoveryURL, jwksURL and jwksFile".to_owned()),
        }
    }
}

fn is_dns_label(name: &str) -> bool {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    (1..=MAX_NAME_BYTES).contains(&name.len())
        && name.bytes().all(is_allowed)
        && !name.starts_with('-')
        && !name.ends_with('-')
}
