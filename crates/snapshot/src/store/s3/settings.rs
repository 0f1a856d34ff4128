//! The `AWS_` variables of the environment, with the meaning that Amazon's SDKs give them. No
//! source of credentials is used unless a variable names it.

use std::collections::BTreeMap;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::{Certificate, ClientOptions, RetryConfig};

use super::retry::Retries;

/// The sets of variables that each name a source of credentials. Without any, `object_store` would
/// ask the instance metadata service of EC2, although the user has not chosen it.
const CREDENTIALS: [&[&str]; 5] = [
    &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
    &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
    &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
    &[
        "AWS_CONTAINER_CREDENTIALS_FULL_URI",
        "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    ],
    &["AWS_METADATA_ENDPOINT"],
];

/// Pairs of a variable and its fallback, which is used only if the variable is not set.
const SUBSTITUTES: [(&str, &str); 4] = [
    ("AWS_REGION", "AWS_DEFAULT_REGION"),
    ("AWS_SESSION_TOKEN", "AWS_SECURITY_TOKEN"),
    ("AWS_SESSION_TOKEN", "AWS_TOKEN"),
    ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT"),
];

const ENDPOINTS: [&str; 2] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL_STS"];

/// The `AWS_` variables that are set. An empty variable counts as unset.
#[derive(Debug)]
pub(super) struct Settings(BTreeMap<String, String>);

impl Settings {
    pub(super) fn of_process() -> Result<Self, String> {
        let all = std::env::vars_os();
        Self::of(all.filter_map(|(n, v)| Some((n.into_string().ok()?, v.into_string().ok()?))))
    }

    fn of(variables: impl Iterator<Item = (String, String)>) -> Result<Self, String> {
        // A secret that was made from a file often ends with a line break.
        let trimmed = variables.map(|(name, value)| (name, value.trim().to_owned()));
        let set = trimmed.filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty());
        let mut own = Self(set.collect());
        let general = own.0.remove("AWS_ENDPOINT_URL");
        for name in ENDPOINTS {
            if own.is_true("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS") {
                own.0.remove(name);
            } else if let Some(url) = &general {
                own.0.entry(name.into()).or_insert_with(|| url.clone());
            }
        }
        for (name, substitute) in SUBSTITUTES {
            if let Some(value) = own.0.remove(substitute) {
                own.0.entry(name.into()).or_insert(value);
            }
        }
        if own.is_true("AWS_EC2_METADATA_DISABLED") {
            own.0.remove("AWS_METADATA_ENDPOINT");
        }
        own.check_values()?;
        own.check_credentials()?;
        Ok(own)
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    fn is_true(&self, name: &str) -> bool {
        self.get(name)
            .is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    /// Rejects values that are invalid in a URL or header, and names their variable.
    fn check_values(&self) -> Result<(), String> {
        let is_word = |text: &str| {
            text.chars()
                .all(|c| c.is_ascii_graphic() && !"\"<>`".contains(c))
        };
        let is_url = |text: &str| {
            let is_http = |url: reqwest::Url| ["http", "https"].contains(&url.scheme());
            text.contains("://") && reqwest::Url::parse(text).is_ok_and(is_http) && is_word(text)
        };
        for (name, value) in &self.0 {
            if ENDPOINTS.contains(&name.as_str()) && !is_url(value) {
                return Err(format!(
                    "AWS_ENDPOINT_URL or {name} is not a URL: begin it with http:// or https://"
                ));
            }
            let is_valid = match name.as_str() {
                "AWS_METADATA_ENDPOINT" | "AWS_CONTAINER_CREDENTIALS_FULL_URI" => is_url(value),
                "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI" => {
                    value.starts_with('/') && is_word(value)
                }
                "AWS_REGION" => value
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c)),
                "AWS_ACCESS_KEY_ID" | "AWS_SESSION_TOKEN" => is_word(value),
                _ => true,
            };
            if !is_valid {
                return Err(format!(
                    "{name} is malformed: look for quotes, a special character or a missing scheme"
                ));
            }
        }
        Ok(())
    }

    fn check_credentials(&self) -> Result<(), String> {
        let missing = |source: &[&'static str]| {
            Vec::from_iter(source.iter().copied().filter(|n| self.get(n).is_none()))
        };
        if self.is_true("AWS_SKIP_SIGNATURE") || CREDENTIALS.iter().any(|s| missing(s).is_empty()) {
            return Ok(());
        }
        let begun = CREDENTIALS.iter().find(|s| missing(s).len() < s.len());
        Err(match begun {
            Some(source) => format!(
                "the credentials for S3 are incomplete: set {} too",
                missing(source).join(" and ")
            ),
            None => "the environment has no credentials for S3: set AWS_ACCESS_KEY_ID and \
                     AWS_SECRET_ACCESS_KEY (`aws configure export-credentials --format env` prints \
                     those of a profile), or AWS_METADATA_ENDPOINT for the role of an EC2 instance"
                .into(),
        })
    }

    /// The address of a service of Amazon's, where `object_store` would choose another.
    fn amazon_host(&self, service: &str) -> Option<String> {
        let region = self.get("AWS_REGION").unwrap_or("us-east-1");
        let part = |name, part| if self.is_true(name) { part } else { "" };
        let fips = part("AWS_USE_FIPS_ENDPOINT", "-fips");
        let dual = match service {
            "s3" => part("AWS_USE_DUALSTACK_ENDPOINT", ".dualstack"),
            _ => "",
        };
        let country = if region.starts_with("cn-") { ".cn" } else { "" };
        ([fips, dual, country] != [""; 3])
            .then(|| format!("{service}{fips}{dual}.{region}.amazonaws.com{country}"))
    }

    fn options(&self) -> Result<ClientOptions, String> {
        let options = ClientOptions::new();
        let Some(path) = self.get("AWS_CA_BUNDLE") else {
            return Ok(options);
        };
        let read = std::fs::read(path).map_err(|error| error.to_string());
        let all =
            read.and_then(|pem| Certificate::from_pem_bundle(&pem).map_err(|e| e.to_string()));
        match all {
            Ok(all) if all.is_empty() => Err(format!("AWS_CA_BUNDLE: {path} has no certificate")),
            Ok(all) => Ok(all.into_iter().fold(
                options.with_no_system_certificates(true),
                ClientOptions::with_root_certificate,
            )),
            Err(why) => Err(format!("AWS_CA_BUNDLE: {path}: {why}")),
        }
    }

    /// Prepares a client. Unless `is_server_known`, its first request is repeated only briefly.
    pub(super) fn builder(
        &self,
        bucket: &str,
        is_server_known: bool,
    ) -> Result<AmazonS3Builder, String> {
        let mut builder = AmazonS3Builder::new().with_client_options(self.options()?);
        if let Some(host) = self.amazon_host("sts") {
            builder =
                builder.with_config(AmazonS3ConfigKey::StsEndpoint, format!("https://{host}"));
        }
        for (name, value) in &self.0 {
            if let Ok(key) = name.to_ascii_lowercase().parse() {
                builder = builder.with_config(key, value);
            }
        }
        if let (None, Some(host)) = (self.get(ENDPOINTS[0]), self.amazon_host("s3")) {
            // These hosts want the bucket in their name.
            builder = builder.with_endpoint(format!("https://{bucket}.{host}"));
            builder = builder.with_virtual_hosted_style_request(true);
        }
        let attempts = self.get("AWS_MAX_ATTEMPTS").map(str::parse).transpose();
        let is_plain = |url: &str| url.to_ascii_lowercase().starts_with("http:");
        let retries = Retries {
            attempts_max: attempts.map_err(|_| "AWS_MAX_ATTEMPTS must be a number above 0")?,
            allows_http: ENDPOINTS.iter().filter_map(|n| self.get(n)).any(is_plain),
            is_server_known,
        };
        let never = RetryConfig {
            max_retries: 0,
            ..RetryConfig::default()
        };
        // Some servers cannot delete several objects at once, and mneme never does.
        let builder = builder
            .with_bucket_name(bucket)
            .with_disable_bulk_delete(true);
        Ok(builder.with_retry(never).with_http_connector(retries))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "ACCESS_KEY_ID=a SECRET_ACCESS_KEY=b";

    /// Prepares a client, and sends no request.
    fn builder(variables: &str) -> Result<AmazonS3Builder, String> {
        let pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
        let pairs = pairs.map(|(name, value)| (format!("AWS_{name}"), value.to_owned()));
        Settings::of(pairs)?.builder("b", true)
    }

    #[test]
    fn credentials_must_be_named() {
        for good in [
            KEY,
            "SKIP_SIGNATURE=TRUE",
            "METADATA_ENDPOINT=http://localhost",
        ] {
            assert!(builder(good).is_ok(), "{good}");
        }
        for (bad, why) in [
            ("", "no credentials"),
            ("SKIP_SIGNATURE=false PROFILE=own", "export-credentials"),
            (
                "ACCESS_KEY_ID= SECRET_ACCESS_KEY=b",
                "set AWS_ACCESS_KEY_ID too",
            ),
            (
                "METADATA_ENDPOINT=http://localhost EC2_METADATA_DISABLED=true",
                "no credentials",
            ),
            (
                &format!("{KEY} ENDPOINT_URL=localhost:9000"),
                "is not a URL",
            ),
            (&format!("{KEY} SESSION_TOKEN=a\nb"), "special character"),
            ("METADATA_ENDPOINT=localhost:1", "malformed"),
            (&format!("{KEY} REGION='own'"), "malformed"),
            (&format!("{KEY} CA_BUNDLE=/dev/null"), "no certificate"),
            (&format!("{KEY} MAX_ATTEMPTS=0"), "a number above 0"),
        ] {
            assert!(builder(bad).unwrap_err().contains(why), "{bad}");
        }
    }

    #[test]
    fn variables_mean_what_they_mean_to_the_sdks() {
        use AmazonS3ConfigKey::{AccessKeyId, Endpoint, Region, S3Endpoint, StsEndpoint, Token};
        let role = "ACCESS_KEY_ID= SECRET_ACCESS_KEY= WEB_IDENTITY_TOKEN_FILE=f ROLE_ARN=r";
        let own = "http://localhost:1";
        let other = "http://localhost:2";
        let url = |host| format!("https://{host}");
        let china = &*url("b.s3.cn-north-1.amazonaws.com.cn");
        let fips = &*url("b.s3-fips.dualstack.us-east-1.amazonaws.com");
        for (variables, key, wanted) in [
            (role, AccessKeyId, None),
            ("ACCESS_KEY_ID=c\n", AccessKeyId, Some("c")),
            ("SESSION_TOKEN=", Token, None),
            ("SESSION_TOKEN=a TOKEN=b", Token, Some("a")),
            ("REGION= DEFAULT_REGION=b", Region, Some("b")),
            ("REGION=a DEFAULT_REGION=b", Region, Some("a")),
            (
                &format!("ENDPOINT_URL={own} ENDPOINT_URL_S3="),
                S3Endpoint,
                Some(own),
            ),
            (
                &format!("ENDPOINT_URL={own} ENDPOINT={other}"),
                S3Endpoint,
                Some(own),
            ),
            (
                &format!("ENDPOINT_URL={own} ENDPOINT_URL_S3={other}"),
                S3Endpoint,
                Some(other),
            ),
            (&format!("ENDPOINT_URL={own}"), StsEndpoint, Some(own)),
            (
                &format!("ENDPOINT_URL={own} IGNORE_CONFIGURED_ENDPOINT_URLS=true"),
                S3Endpoint,
                None,
            ),
            ("REGION=cn-north-1", Endpoint, Some(china)),
            (
                "USE_FIPS_ENDPOINT=true USE_DUALSTACK_ENDPOINT=true",
                Endpoint,
                Some(fips),
            ),
        ] {
            let key_first = if variables == role { "" } else { KEY };
            let found = builder(&format!("{key_first} {variables}")).unwrap();
            assert_eq!(
                found.get_config_value(&key).as_deref(),
                wanted,
                "{variables}"
            );
        }
    }
}
