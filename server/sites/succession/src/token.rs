//! The token that a fenced primary hands to its successor. It is no secret.

use std::{fmt, str::FromStr};

use crate::Fence;

/// Describes the frozen state of a fenced cluster. All its members, and all its standbys, compute the same token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// The ID of the fenced cluster, in hexadecimal digits.
    pub cluster_id: String,
    /// Its last revision.
    pub revision: i64,
    /// A checksum of its leases, the revision of its users, and the number of its keys.
    pub digest: u32,
    /// Names the only site that may use the token.
    pub fence: Fence,
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            cluster_id,
            revision,
            digest,
            fence,
        } = self;
        // The cast keeps the checksum of the site's name.
        let site = fence.alarm().member_id as u32;
        write!(f, "v1.{cluster_id}.{revision}.{digest:08x}.{site:08x}")
    }
}

impl FromStr for Token {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        let parse = || {
            let ["v1", cluster_id, revision, digest, site] =
                text.split('.').collect::<Vec<_>>()[..]
            else {
                return None;
            };
            Some(Self {
                cluster_id: format!("{:x}", u64::from_str_radix(cluster_id, 16).ok()?),
                revision: revision.parse().ok()?,
                digest: u32::from_str_radix(digest, 16).ok()?,
                fence: Fence::for_site_checksum(u32::from_str_radix(site, 16).ok()?),
            })
        };
        // The comparison refuses a token that was cut short.
        parse()
            .filter(|token| token.to_string() == text)
            .ok_or("this is no token of a fenced primary: copy all of it from the primary's status")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_tokens_are_accepted() {
        let text = "v1.cdf818194e3a8c32.41.0000beef.e3069283";
        let token: Token = format!(" {text}\n").parse().unwrap();
        assert_eq!(token.to_string(), text);
        assert_eq!(token.fence, Fence::for_site("123456789"));
        for length in 0..text.len() {
            assert!(text[..length].parse::<Token>().is_err(), "{length}");
        }
        assert!(text.replace("v1", "v2").parse::<Token>().is_err());
    }
}
