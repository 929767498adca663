//! The certificate authority (CA), and the certificates that it issues. Everything is PEM, and times are Unix
//! seconds.
//!
//! A signing request contributes only its public key: the role and the names are the signer's choice.

use std::{fs, net::IpAddr, path::Path, time::Duration};

use anyhow::{Context as _, Result, anyhow, ensure};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose as Purpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData as _,
    SerialNumber,
};
use ring::{
    digest::{SHA256, digest},
    rand::{SystemRandom, generate},
};
use time::OffsetDateTime;
use x509_parser::{
    certificate::X509Certificate,
    extensions::GeneralName,
    pem::{Pem, parse_x509_pem},
};

/// Ten years.
const CA_LIFETIME: Duration = Duration::from_secs(3653 * 86_400);
/// Certificates are backdated by an hour, because other machines' clocks may be behind.
const CLOCK_SKEW_SECONDS: i64 = 3_600;
/// A server's loopback names and addresses.
const LOCAL: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
const NAMES_MAX: usize = 32;

/// What a certificate allows its holder to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// A server and a client.
    Node,
    /// Only a server.
    Store,
    /// Only a client.
    Agent,
}

/// Whom a certificate is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject {
    role: Role,
    /// At least one host name or IP address.
    names: Vec<String>,
}

/// A CA with its key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The CA's own certificate if it is an intermediate one. Clients that trust only the root need it.
    chain: String,
}

/// A certificate from [`Authority::issue`].
#[derive(Debug)]
pub struct Issued {
    pub subject: Subject,
    pem: Pem,
    issued_at: i64,
    expires_at: i64,
}

impl Role {
    pub const ALL: [Self; 3] = [Self::Node, Self::Store, Self::Agent];

    pub fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Store => "store",
            Self::Agent => "agent",
        }
    }

    /// Marks a certificate as ours, because a company's CA has issued others, which must not be renewed.
    fn unit(self) -> String {
        format!("MetaFlow {}", self.name())
    }

    fn purposes(self) -> Vec<Purpose> {
        match self {
            Self::Node => vec![Purpose::ServerAuth, Purpose::ClientAuth],
            Self::Store => vec![Purpose::ServerAuth],
            Self::Agent => vec![Purpose::ClientAuth],
        }
    }
}

impl Subject {
    /// An agent is identified by its own key, so all have the same name.
    pub fn agent() -> Self {
        Self { role: Role::Agent, names: vec!["agent".to_owned()] }
    }

    pub fn node(names: Vec<String>) -> Result<Self> {
        ensure!((1..=NAMES_MAX).contains(&names.len()), "a certificate needs 1 to {NAMES_MAX} names");
        let is_label = |label: &str| {
            !label.is_empty()
                && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        };
        for name in &names {
            ensure!(
                name.len() <= 253 && name.split('.').all(is_label) || name.parse::<IpAddr>().is_ok(),
                "{name:?} is neither a host name nor an IP address"
            );
        }
        Ok(Self::server(Role::Node, names))
    }

    pub fn store(address: IpAddr) -> Self {
        Self::server(Role::Store, vec![address.to_string()])
    }

    fn server(role: Role, mut names: Vec<String>) -> Self {
        let missing = Vec::from_iter(LOCAL.into_iter().filter(|local| names.iter().all(|it| it != local)));
        names.extend(missing.into_iter().map(str::to_owned));
        Self { role, names }
    }

    pub fn role(&self) -> Role {
        self.role
    }

    pub fn name(&self) -> &str {
        self.names.first().map_or("", String::as_str)
    }
}

impl Authority {
    /// The certificate and the key of a new CA.
    pub fn generate(now: i64) -> Result<[String; 2]> {
        let key = KeyPair::generate().context("failed to generate a key")?;
        // A digest of the key makes the CA's name unique. TLS would confuse two CAs with the same name and
        // report misleading errors.
        let mut params = CertificateParams::default();
        let name = format!("MetaFlow authority {}", &sha256(key.public_key_raw())[..12]);
        describe(&mut params, &name, now, CA_LIFETIME)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).context("failed to sign the CA certificate")?;
        Ok([certificate.pem(), key.serialize_pem()])
    }

    /// The CA is the first certificate in its file.
    pub fn load(certificate: &Path, key: &Path) -> Result<Self> {
        Self::parse(&read_certificates(certificate)?, &read(key)?)
            .with_context(|| format!("cannot use {} with {}", key.display(), certificate.display()))
    }

    pub fn parse(certificate: &str, key: &str) -> Result<Self> {
        let key = parse_key(key)?;
        let pem = first(certificate)?;
        let parsed = x509(&pem)?;
        ensure!(parsed.is_ca(), "the certificate is not that of a CA");
        ensure!(
            *parsed.public_key().subject_public_key.data == *key.public_key_raw(),
            "it is not the key of that certificate"
        );
        let chain = if parsed.subject() == parsed.issuer() { "" } else { certificate };
        let issuer = Issuer::from_ca_cert_der(&pem.contents.as_slice().into(), key);
        Ok(Self { issuer: issuer.context("the CA is not supported")?, chain: chain.to_owned() })
    }

    /// A certificate for the key that has signed `request`.
    pub fn issue(&self, subject: &Subject, request: &str, now: i64, lifetime: Duration) -> Result<String> {
        let key = parse_request(request)?.public_key;
        let mut params = CertificateParams::new(subject.names.clone())?;
        describe(&mut params, subject.name(), now, lifetime)?;
        params.distinguished_name.push(DnType::OrganizationalUnitName, subject.role.unit());
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = subject.role.purposes();
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(&key, &self.issuer);
        let certificate = certificate.with_context(|| format!("failed to sign for {}", subject.name()))?;
        Ok(certificate.pem() + &self.chain)
    }
}

impl Issued {
    pub fn parse(certificate: &str) -> Result<Self> {
        let pem = first(certificate)?;
        let parsed = x509(&pem)?;
        let unit = parsed.subject().iter_organizational_unit().find_map(|it| it.as_str().ok());
        let role = Role::ALL.into_iter().find(|role| Some(role.unit().as_str()) == unit);
        let role = role.context("the certificate was not issued by MetaFlow")?;
        let names = parsed.subject_alternative_name()?.into_iter().flat_map(|it| &it.value.general_names);
        let names = names.filter_map(|name| match name {
            GeneralName::DNSName(name) => Some((*name).to_owned()),
            GeneralName::IPAddress(bytes) => (<[u8; 4]>::try_from(*bytes).map(IpAddr::from))
                .or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from))
                .map(|address| address.to_string())
                .ok(),
            _ => None,
        });
        let subject = Subject { role, names: names.collect() };
        let [from, expires_at] =
            [parsed.validity().not_before, parsed.validity().not_after].map(|it| it.timestamp());
        Ok(Self { subject, pem, issued_at: from + CLOCK_SKEW_SECONDS, expires_at })
    }

    /// Checks that it is from this CA and still valid, and that its key has signed `request`.
    pub fn verify(&self, ca: &str, request: &str, now: i64) -> Result<()> {
        let (ca, own) = (first(ca)?, x509(&self.pem)?);
        own.verify_signature(Some(x509(&ca)?.public_key()))
            .map_err(|_| anyhow!("the certificate is from another CA"))?;
        ensure!(
            *own.public_key().subject_public_key.data == *parse_request(request)?.public_key.der_bytes(),
            "the request was not signed with the certificate's key"
        );
        ensure!(now <= self.expires_at, "the certificate has expired: join again to get a new one");
        Ok(())
    }

    pub fn lifetime(&self) -> Duration {
        Duration::from_secs(u64::try_from(self.expires_at - self.issued_at).unwrap_or(0))
    }

    /// Whether a third of its lifetime has passed, which leaves the rest for outages.
    pub fn is_due(&self, now: i64) -> bool {
        3 * (now - self.issued_at) >= self.expires_at - self.issued_at
    }
}

/// The system's time.
pub fn now() -> i64 {
    OffsetDateTime::now_utc().unix_timestamp()
}

pub fn generate_key() -> Result<String> {
    Ok(KeyPair::generate().context("failed to generate a key")?.serialize_pem())
}

/// A request that proves the possession of a key.
pub fn signing_request(key: &str) -> Result<String> {
    Ok(CertificateParams::default().serialize_request(&parse_key(key)?)?.pem()?)
}

pub fn read(file: &Path) -> Result<String> {
    fs::read_to_string(file).with_context(|| format!("failed to read {}", file.display()))
}

/// The certificates in a file. They become public, and a PEM file may also have a key.
pub fn read_certificates(file: &Path) -> Result<String> {
    Ok(certificates(&read(file)?).collect())
}

pub(crate) fn certificates(text: &str) -> impl Iterator<Item = String> {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    const END: &str = "-----END CERTIFICATE-----";
    let block = |rest: &str| Some(format!("{BEGIN}{}{END}\n", rest.split_once(END)?.0));
    text.split(BEGIN).skip(1).filter_map(block)
}

pub(crate) fn sha256(bytes: &[u8]) -> String {
    digest(&SHA256, bytes).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

fn describe(params: &mut CertificateParams, name: &str, now: i64, lifetime: Duration) -> Result<()> {
    let time = |seconds| OffsetDateTime::from_unix_timestamp(seconds).context("the system clock is wrong");
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = time(now - CLOCK_SKEW_SECONDS)?;
    params.not_after = time(now.saturating_add_unsigned(lifetime.as_secs()))?;
    // By default it follows from the key, which a renewal keeps. Browsers refuse a number that repeats.
    let serial = generate::<[u8; 16]>(&SystemRandom::new()).map_err(|_| anyhow!("no random bytes"))?;
    params.serial_number = Some(SerialNumber::from_slice(&serial.expose()));
    Ok(())
}

fn parse_key(key: &str) -> Result<KeyPair> {
    KeyPair::from_pem(key)
        .map_err(|_| anyhow!("the key is not unencrypted PKCS #8: `openssl pkey` converts other formats"))
}

fn parse_request(request: &str) -> Result<CertificateSigningRequestParams> {
    CertificateSigningRequestParams::from_pem(request).context("the signing request is invalid")
}

fn first(certificates: &str) -> Result<Pem> {
    let (_, pem) =
        parse_x509_pem(certificates.as_bytes()).map_err(|_| anyhow!("no PEM certificate found"))?;
    Ok(pem)
}

fn x509(pem: &Pem) -> Result<X509Certificate<'_>> {
    pem.parse_x509().map_err(|_| anyhow!("the certificate is malformed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_holder_of_a_valid_certificate_from_this_ca_is_verified() {
        let ([ca, key], [other_ca, _]) = (Authority::generate(0).unwrap(), Authority::generate(0).unwrap());
        let [request, other] = [(); 2].map(|()| signing_request(&generate_key().unwrap()).unwrap());
        let subject = Subject::node(vec!["n1".into(), "10.0.0.1".into(), "::1".into()]).unwrap();
        let authority = Authority::parse(&ca, &key).unwrap();
        let certificate = authority.issue(&subject, &request, 10_000, Duration::from_secs(90)).unwrap();
        let issued = Issued::parse(&certificate).unwrap();
        assert_eq!((&issued.subject, issued.is_due(10_029), issued.is_due(10_030)), (&subject, false, true));
        issued.verify(&ca, &request, 10_090).unwrap();
        for (ca, request, now, reason) in [
            (&other_ca, &request, 10_000, "another CA"),
            (&ca, &other, 10_000, "not signed with"),
            (&ca, &certificate, 10_000, "request is invalid"),
            (&ca, &request, 10_091, "expired"),
        ] {
            let error = issued.verify(ca, request, now).unwrap_err().to_string();
            assert!(error.contains(reason), "{reason}: {error}");
        }
        assert!(Issued::parse(&ca).is_err() && Authority::parse(&certificate, &key).is_err());
    }
}
