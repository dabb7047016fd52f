//! The Kubernetes instance's CA and certificates. Keys are deleted with the instance.

use std::{fs, net::IpAddr};

use anyhow::Result;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType,
};

use crate::k8s::{
    layout::{Layout, node_name},
    network::{network, node_address},
};

/// Writes the CA, the certificates of all components, and the service account key.
pub fn write(layout: &Layout, node_count: usize) -> Result<()> {
    let key = KeyPair::generate()?;
    let mut ca_params = CertificateParams::default();
    ca_params.distinguished_name = subject("cairn-test-ca", None);
    ca_params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca_params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let certificate = ca_params.self_signed(&key)?;
    fs::write(layout.pki("ca", "crt"), certificate.pem())?;
    fs::write(layout.pki("ca", "key"), key.serialize_pem())?;
    let issuer = Issuer::new(ca_params, key);

    let apiserver_names = [
        "kubernetes",
        "kubernetes.default",
        "kubernetes.default.svc",
        &format!("kubernetes.default.svc.{}", network().domain),
        "localhost",
        network().control_plane,
        network().api_service,
        "127.0.0.1",
    ];
    let admin_group = Some("system:masters");
    write_certificate(
        layout,
        &issuer,
        "apiserver",
        ("kube-apiserver", None),
        &apiserver_names,
    )?;
    // The client certificate with which kube-apiserver calls the kubelets. It has no server names.
    write_certificate(
        layout,
        &issuer,
        "kubelet-client",
        ("kube-apiserver", admin_group),
        &[],
    )?;
    write_certificate(
        layout,
        &issuer,
        "admin",
        ("kubernetes-admin", admin_group),
        &[],
    )?;

    // These are client certificates: each has a user, but no group and no server names.
    for component in ["kube-controller-manager", "kube-scheduler", "kube-proxy"] {
        let user = format!("system:{component}");
        write_certificate(layout, &issuer, component, (&user, None), &[])?;
    }
    write_certificate(layout, &issuer, "coredns", ("coredns", None), &[])?;

    // Each kubelet uses one certificate both as a client of kube-apiserver and as a server.
    for number in 1..=node_count {
        let name = node_name(number);
        let address = node_address(number);
        let user = format!("system:node:{name}");
        let names = [name.as_str(), address.as_str()];
        write_certificate(
            layout,
            &issuer,
            &name,
            (&user, Some("system:nodes")),
            &names,
        )?;
    }

    let service_account_key = KeyPair::generate()?;
    fs::write(layout.pki("sa", "key"), service_account_key.serialize_pem())?;
    fs::write(
        layout.pki("sa", "pub"),
        service_account_key.public_key_pem(),
    )?;
    Ok(())
}

/// Builds a certificate's subject. Kubernetes reads the common name as the user, and the organization as the group.
fn subject(common_name: &str, group: Option<&str>) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    if let Some(group) = group {
        name.push(DnType::OrganizationName, group);
    }
    name
}

/// Writes `<file>.crt` and `<file>.key`. The certificate is valid for a client that is `user` in `group`, and for a
/// server with the host names or addresses `server_names`.
fn write_certificate(
    layout: &Layout,
    issuer: &Issuer<'_, KeyPair>,
    file: &str,
    (user, group): (&str, Option<&str>),
    server_names: &[&str],
) -> Result<()> {
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::default();
    params.distinguished_name = subject(user, group);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ClientAuth,
        ExtendedKeyUsagePurpose::ServerAuth,
    ];
    for name in server_names {
        params.subject_alt_names.push(match name.parse::<IpAddr>() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) => SanType::DnsName((*name).try_into()?),
        });
    }

    let certificate = params.signed_by(&key, issuer)?;
    fs::write(layout.pki(file, "crt"), certificate.pem())?;
    fs::write(layout.pki(file, "key"), key.serialize_pem())?;
    Ok(())
}
