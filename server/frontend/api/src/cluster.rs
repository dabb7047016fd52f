//! The Cluster service.

use std::net::Ipv6Addr;

use proto::etcdserverpb::{
    MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse, cluster_server::Cluster,
};
use state::Error;
use tonic::{Request, Response, Status};

use crate::{Membership, caller::Caller, gate, status};

/// Characters allowed in the host of a URL besides letters and digits.
const HOST_MARKS: &str = "-_.~!$&'()*+,;=<>\"";
/// Characters allowed in the user info of a URL besides letters and digits.
const USER_MARKS: &str = "-_.~!$&'()*+,;=:%@";

pub(crate) struct ClusterService<B>(pub B);

#[tonic::async_trait]
impl<B: Membership> Cluster for ClusterService<B> {
    async fn member_add(
        &self,
        request: Request<MemberAddRequest>,
    ) -> Result<Response<MemberAddResponse>, Status> {
        gate::admit_call(&self.0, request.metadata(), false).await?;
        let caller = Caller::of(&self.0, &request);
        let mut request = request.into_inner();
        request.peer_ur_ls = peer_urls(&request.peer_ur_ls).map_err(status::of)?;
        self.0.require_root(&caller).await.map_err(status::of)?;
        let (member, members) = self.0.member_add(request).await.map_err(status::of)?;
        Ok(Response::new(MemberAddResponse {
            header: status::header(&self.0),
            member: Some(member),
            members,
        }))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        gate::admit_call(&self.0, request.metadata(), false).await?;
        let caller = Caller::of(&self.0, &request);
        self.0.require_root(&caller).await.map_err(status::of)?;
        let members = self.0.member_remove(request.into_inner().id).await;
        Ok(Response::new(MemberRemoveResponse {
            header: status::header(&self.0),
            members: members.map_err(status::of)?,
        }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        gate::admit_call(&self.0, request.metadata(), false).await?;
        let caller = Caller::of(&self.0, &request);
        self.0.require_root(&caller).await.map_err(status::of)?;
        let request = request.into_inner();
        let known = self.0.member_list(&caller, false).await;
        let known = known.map_err(status::of)?;
        if known.iter().any(|member| member.id == request.id) {
            // etcd stores these URLs unchecked, but invalid ones stopped its members permanently.
            peer_urls(&request.peer_ur_ls).map_err(status::of)?;
        }
        let members = self.0.member_update(request).await;
        Ok(Response::new(MemberUpdateResponse {
            header: status::header(&self.0),
            members: members.map_err(status::of)?,
        }))
    }

    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        gate::admit_call(&self.0, request.metadata(), false).await?;
        let caller = Caller::of(&self.0, &request);
        let linearizable = request.into_inner().linearizable;
        let members = self.0.member_list(&caller, linearizable).await;
        Ok(Response::new(MemberListResponse {
            header: status::header(&self.0),
            members: members.map_err(status::of)?,
        }))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        gate::admit_call(&self.0, request.metadata(), false).await?;
        let caller = Caller::of(&self.0, &request);
        self.0.require_root(&caller).await.map_err(status::of)?;
        let members = self
            .0
            .member_promote(&caller, request.into_inner().id)
            .await;
        Ok(Response::new(MemberPromoteResponse {
            header: status::header(&self.0),
            members: members.map_err(status::of)?,
        }))
    }
}

/// Validates and sorts peer URLs as etcd does.
fn peer_urls(urls: &[String]) -> Result<Vec<String>, Error> {
    let taken: Option<Vec<String>> = urls.iter().map(|url| peer_url(url.trim())).collect();
    let mut taken = taken.filter(|urls| !urls.is_empty());
    taken.iter_mut().for_each(|urls| urls.sort());
    taken.ok_or(Error::MemberBadUrls)
}

/// Validates a peer URL by the rules of Go's parser, which etcd uses. It needs a host and a port, either of which may
/// be empty, and no path. A query may follow.
fn peer_url(url: &str) -> Option<String> {
    let (place, fragment) = url.split_once('#').unwrap_or((url, ""));
    let (scheme, rest) = place.split_once(':')?;
    let scheme = scheme.to_ascii_lowercase();
    let (place, _) = rest.split_once('?').unwrap_or((rest, ""));
    let is_good = match &scheme[..] {
        "http" | "https" => place.strip_prefix("//").and_then(port).is_some(),
        "unix" | "unixs" => true,
        _ => false,
    };
    let mark = if fragment.is_empty() { "" } else { "#" };
    let is_text = !url.contains(|c: char| c.is_ascii_control());
    (is_good && is_text).then(|| format!("{scheme}:{rest}{mark}{fragment}"))
}

/// The port of a URL's authority, if that is a valid host with a port.
fn port(authority: &str) -> Option<&str> {
    let (user, place) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (host, port) = match place.strip_prefix('[') {
        Some(rest) => {
            let (address, port) = rest.split_once("]:")?;
            // An IPv6 zone may follow.
            let (address, network) = address.split_once("%25").unwrap_or((address, "any"));
            address.parse::<Ipv6Addr>().ok()?;
            (!network.is_empty()).then_some((network, port))?
        }
        None => place.split_once(':')?,
    };
    let only = |text: &str, marks: &str| {
        text.chars()
            .all(|c| c.is_ascii_alphanumeric() || marks.contains(c))
    };
    let is_good = only(user, USER_MARKS) && only(host, HOST_MARKS);
    (is_good && port.bytes().all(|digit| digit.is_ascii_digit())).then_some(port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_urls_are_checked_and_sorted() {
        let check = |urls: &[&str], expected: Option<&[&str]>| {
            let urls: Vec<String> = urls.iter().map(|&url| url.to_owned()).collect();
            let found = peer_urls(&urls).ok();
            let expected = expected.map(|urls| urls.iter().map(|&url| url.to_owned()).collect());
            assert_eq!(found, expected, "{urls:?}");
        };
        check(
            &["http://b:2380", "http://a:80"],
            Some(&["http://a:80", "http://b:2380"]),
        );
        for good in [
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
            check(&[good], Some(&[good]));
        }
        check(&[" HTTP://A:1# "], Some(&["http://A:1"]));
        for bad in [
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
            check(&[bad], None);
            check(&["http://a:1", bad], None);
        }
        check(&[], None);
    }
}
