//! The checksum of uploads. A bucket with Object Lock refuses uploads without one.
//!
//! The checksum is `Content-MD5`, which every S3 server knows. The `object_store` crate can only send
//! `x-amz-checksum-*`, which many S3-compatible stores reject.

use base64::{Engine, prelude::BASE64_STANDARD};
use http_body_util::BodyExt;
use md5::{Digest, Md5};
use object_store::{
    aws::{AwsAuthorizer, AwsCredentialProvider},
    client::HttpRequest,
};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Adds the checksum to requests that `object_store` has already signed.
#[derive(Clone, Debug)]
pub(crate) struct Checksums {
    pub credentials: AwsCredentialProvider,
    pub region: String,
}

impl Checksums {
    /// Adds the header, and signs the request again: Amazon refuses a `Content-MD5` that is not signed.
    pub async fn add(&self, request: &mut HttpRequest) -> Result<(), BoxError> {
        // Cloning the body does not copy its bytes.
        let mut body = request.body().clone();
        let mut md5 = Md5::new();
        while let Some(frame) = body.frame().await {
            md5.update(frame?.into_data().unwrap_or_default());
        }
        let md5 = BASE64_STANDARD.encode(md5.finalize());
        request.headers_mut().insert("content-md5", md5.parse()?);

        // The first signature has already hashed the body, so that hash is reused.
        let sha256 = request.headers().get("x-amz-content-sha256");
        let sha256 = hex::decode(sha256.ok_or("the request is not signed")?)?;
        let credential = self.credentials.get_credential().await?;
        let authorizer = AwsAuthorizer::new(&credential, "s3", &self.region);
        Ok(authorizer.try_authorize(request, Some(&sha256))?)
    }
}
