//! The Cluster service.

use std::net::Ipv6Addr;

use proto::etcdserverpb::{
    MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse, cluster_server::Cluster,
};
use state::Error;
use tonic::{Request, Response, Status};

use crate::{ClusterBackend, caller::Caller, status};

/// Characters allowed in the host of a URL besides letters and digits.
const HOST_PUNCTUATION: &str = "-_.~!$&'()*+,;=<>\"";
/// Characters allowed in the user info of a URL besides letters and digits.
const USER_PUNCTUATION: &str = "-_.~!$&'()*+,;=:%@";

pub(crate) struct ClusterService<B> {
    pub backend: B,
}

#[tonic::async_trait]
impl<B: ClusterBackend> Cluster for ClusterService<B> {
    async fn member_add(
        &self,
        request: Request<MemberAddRequest>,
    ) -> Result<Response<MemberAddResponse>, Status> {
        let mut request = request.into_inner();
        request.peer_ur_ls =
            normalize_peer_urls(&request.peer_ur_ls).map_err(status::from_error)?;
        let (member, members) = self
            .backend
            .member_add(request)
            .await
            .map_err(status::from_error)?;
        Ok(Response::new(MemberAddResponse {
            header: status::header(&self.backend),
            member: Some(member),
            members,
        }))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        let members = self.backend.member_remove(request.into_inner().id).await;
        Ok(Response::new(MemberRemoveResponse {
            header: status::header(&self.backend),
            members: members.map_err(status::from_error)?,
        }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        let caller = Caller::from_request_if_auth_enabled(&self.backend, &request);
        let request = request.into_inner();
        let linearizable = false;
        let known_members = self
            .backend
            .member_list(&caller, linearizable)
            .await
            .map_err(status::from_error)?;
        if known_members.iter().any(|member| member.id == request.id) {
            // Unlike etcd, check the URLs: invalid ones can stop etcd members permanently. An unknown member skips
            // this, so that the backend reports it as not found.
            normalize_peer_urls(&request.peer_ur_ls).map_err(status::from_error)?;
        }
        let members = self.backend.member_update(request).await;
        Ok(Response::new(MemberUpdateResponse {
            header: status::header(&self.backend),
            members: members.map_err(status::from_error)?,
        }))
    }

    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        let caller = Caller::from_request_if_auth_enabled(&self.backend, &request);
        let linearizable = request.into_inner().linearizable;
        let members = self.backend.member_list(&caller, linearizable).await;
        Ok(Response::new(MemberListResponse {
            header: status::header(&self.backend),
            members: members.map_err(status::from_error)?,
        }))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        let caller = Caller::from_request_if_auth_enabled(&self.backend, &request);
        let members = self
            .backend
            .member_promote(&caller, request.into_inner().id)
            .await;
        Ok(Response::new(MemberPromoteResponse {
            header: status::header(&self.backend),
            members: members.map_err(status::from_error)?,
        }))
    }
}

/// Validates and sorts peer URLs as etcd does.
fn normalize_peer_urls(urls: &[String]) -> Result<Vec<String>, Error> {
    let normalized: Option<Vec<String>> = urls
        .iter()
        .map(|url| normalize_peer_url(url.trim()))
        .collect();
    let mut urls = normalized
        .filter(|urls| !urls.is_empty())
        .ok_or(Error::MemberBadUrls)?;
    urls.sort();
    Ok(urls)
}

/// Validates a peer URL by the rules of Go's parser, which etcd uses. An HTTP URL must have no path, and needs the
/// colon of `host:port`, even if host or port is empty. The result has a lowercase scheme and no trailing `#`.
fn normalize_peer_url(url: &str) -> Option<String> {
    let (without_fragment, fragment) = url.split_once('#').unwrap_or((url, ""));
    let (scheme, after_scheme) = without_fragment.split_once(':')?;
    let scheme = scheme.to_ascii_lowercase();
    let (without_query, _) = after_scheme.split_once('?').unwrap_or((after_scheme, ""));
    let is_valid = match &scheme[..] {
        "http" | "https" => without_query
            .strip_prefix("//")
            .and_then(parse_port)
            .is_some(),
        "unix" | "unixs" => true,
        _ => false,
    };
    let hash_sign = if fragment.is_empty() { "" } else { "#" };
    let is_printable = !url.contains(|c: char| c.is_ascii_control());
    (is_valid && is_printable).then(|| format!("{scheme}:{after_scheme}{hash_sign}{fragment}"))
}

/// The port of a URL's authority, if that is a valid host with a port.
fn parse_port(authority: &str) -> Option<&str> {
    let (user, host_and_port) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (host, port) = match host_and_port.strip_prefix('[') {
        Some(rest) => {
            let (address, port) = rest.split_once("]:")?;
            // An escaped `%` may add a zone to the address. Without a zone, the dummy "any" passes the checks below.
            let (address, zone) = address.split_once("%25").unwrap_or((address, "any"));
            address.parse::<Ipv6Addr>().ok()?;
            if zone.is_empty() {
                return None;
            }
            // The address is valid, so only the zone still needs the check of host characters.
            (zone, port)
        }
        None => host_and_port.split_once(':')?,
    };
    let has_only = |text: &str, punctuation: &str| {
        text.chars()
            .all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
    };
    let is_valid = has_only(user, USER_PUNCTUATION) && has_only(host, HOST_PUNCTUATION);
    (is_valid && port.bytes().all(|digit| digit.is_ascii_digit())).then_some(port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_urls_are_checked_and_sorted() {
        // `expected` is the normalized list, or `None` if the URLs must be rejected.
        let check = |urls: &[&str], expected: Option<&[&str]>| {
            let urls: Vec<String> = urls.iter().map(|&url| url.to_owned()).collect();
            let actual = normalize_peer_urls(&urls).ok();
            let expected = expected.map(|urls| urls.iter().map(|&url| url.to_owned()).collect());
            assert_eq!(actual, expected, "{urls:?}");
        };

        check(
            &["http://b:2380", "http://a:80"],
            Some(&["http://a:80", "http://b:2380"]),
        );

        // These URLs are valid and stay unchanged.
        for valid in [
            "https://[::1]:2380",
            "http://[fe80::1%25eth0]:1",
            "http://a:",
            "http://:2380",
            "http://a:99999",
            "http://ann:secret@a:1",
            "http://a:1?b=/c#d",
            "http://a:1?",
            "unix:///a/b",
            "unixs:a",
        ] {
            check(&[valid], Some(&[valid]));
        }
        // Spaces and an empty fragment are removed. Only the scheme becomes lowercase.
        check(&[" HTTP://A:1# "], Some(&["http://A:1"]));

        // One invalid URL makes the whole list invalid.
        for invalid in [
            "",
            "a:1",
            "//a:1",
            "http:a:1",
            "http://",
            "http://a",
            "ftp://a:1",
            "http://a:1/x",
            "http://a:1/",
            "http://a/b:1",
            "http://a:b",
            "http://a:1:2",
            "http://::1:2",
            "http://[::1]",
            "http://[::1]2",
            "http://[::1%25]:2",
            "http://[1.2.3.4]:5",
            "http://a b:1",
            "http://a:1?b\nc",
        ] {
            check(&[invalid], None);
            check(&["http://a:1", invalid], None);
        }
        check(&[], None);
    }
}
