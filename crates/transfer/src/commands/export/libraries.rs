//! The libraries of functions, which follow the keys in an export of the whole cluster.

use super::RETRY_FOR;
use crate::indexes::has_code;
use anyhow::Context;
use flotilla_api::ErrorCode;
use flotilla_api::http::{encode_segment, write_bytes_field, write_json_string};
use flotilla_client::{Client, Method, Request, Response, Retry};
use serde::Deserialize;
use std::io::Write;

pub(super) const LINE_START: &[u8] = b"{\"library\":";

#[derive(Deserialize)]
struct List {
    libraries: Vec<Listed>,
}

#[derive(Deserialize)]
struct Listed {
    name: String,
}

pub(super) async fn write(client: &Client, out: &mut impl Write) -> anyhow::Result<()> {
    let response = get(client, "/v1/functions").await?.into_success()?;
    let list: List = serde_json::from_slice(&response.body).context("invalid response")?;
    for Listed { name } in list.libraries {
        let path = format!("/v1/functions/{}", encode_segment(name.as_bytes()));
        let response = get(client, &path).await?;
        if !has_code(&response, ErrorCode::LibraryAbsent) {
            write_line(out, &name, &response.into_success()?.body)?;
        }
    }
    Ok(())
}

async fn get(client: &Client, path: &str) -> anyhow::Result<Response> {
    Ok(Retry::new(RETRY_FOR).send(client, &Request::new(Method::GET, path)).await?)
}

pub(super) fn write_line(out: &mut impl Write, name: &str, code: &[u8]) -> anyhow::Result<()> {
    let mut line = LINE_START.to_vec();
    write_json_string(&mut line, name);
    line.push(b',');
    write_bytes_field(&mut line, "code", code);
    line.extend_from_slice(b"}\n");
    out.write_all(&line).context("cannot write")
}
