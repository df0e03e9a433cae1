//! Stores the key `yew` on the node that the argument names, and prints the value of `oak`.

use treering_client::{Client, Error};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let address = std::env::args().nth(1).expect("the argument is an address");
    let trees = Client::connect([address]).await?.keyspace("default");
    trees.put("yew", "2000").await?;
    let oak = trees.get("oak").await?;
    println!("{}", String::from_utf8_lossy(oak.value().expect("the key exists")));
    Ok(())
}
