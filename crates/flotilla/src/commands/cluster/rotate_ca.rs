//! `flotilla cluster rotate-ca`: replaces the certificate authority after its private key was
//! stolen.

use crate::commands::{CommandError, Target, print_line};
use clap::Args;
use flotilla_client::{Method, Request};

#[derive(Args, Debug)]
pub(super) struct RotateCaArgs {
    /// Delete the old CA, after all clients have the new one.
    #[arg(long)]
    finish: bool,
    #[command(flatten)]
    target: Target,
}

impl RotateCaArgs {
    pub(super) async fn run(self) -> Result<(), CommandError> {
        let path = format!("/v1/cluster/authority?finish={}", self.finish);
        self.target.send(&Request::new(Method::POST, path)).await?;
        print_line(match self.finish {
            false => {
                "The cluster has a second authority. Next:
1. Give all clients the output of `flotilla cluster ca`. It has both authorities.
2. Run `flotilla cluster rotate-ca --finish`."
            }
            true => {
                "The cluster has only the new authority. Nodes use it within 10 seconds. Next:
1. Give all clients the output of `flotilla cluster ca` again. Until then, they still trust the \
                 old authority.
2. For new nodes, run `flotilla cluster join-token`. The earlier join tokens do not work any \
                 longer."
            }
        })
    }
}
