//! Every Redis function. Each version leaves the server empty.

use spin_sdk::redis::{Connection, RedisParameter};

use self::legacy::fermyon::{spin::redis as v1, spin2_0_0::redis as v2};
use crate::Lines;

mod legacy {
    spin_sdk::wit_bindgen::generate!({
        path: "../../../src/wasm-capabilities/wit/redis",
        inline: "package probe:redis; world legacy { import fermyon:spin/redis; import fermyon:spin/redis@2.0.0; }",
        runtime_path: "spin_sdk::wit_bindgen::rt",
        generate_all,
    });
}

fn strings<const N: usize>(items: [&str; N]) -> [String; N] {
    items.map(str::to_owned)
}

pub fn v1(address: &str) -> Lines {
    let mut out = Vec::new();
    record!(out:
        v1::set(address, "n", b"1")?,
        v1::incr(address, "n")?,
        v1::get(address, "n")?,
        v1::get(address, "none")?,
        v1::sadd(address, "set", &strings(["a", "b"]))?,
        v1::srem(address, "set", &strings(["a"]))?,
        v1::smembers(address, "set")?,
        v1::publish(address, "channel", b"hello")?,
        v1::execute(address, "ECHO", &[v1::RedisParameter::Int64(7)])?,
        v1::del(address, &strings(["n", "set"]))?,
        v1::get("no URL", "n").is_err(),
    );
    Ok(out)
}

pub fn v2(address: &str) -> Lines {
    let mut out = Vec::new();
    let connection = v2::Connection::open(address)?;
    record!(out:
        connection.set("n", b"1")?,
        connection.incr("n")?,
        connection.get("n")?,
        connection.get("none")?,
        connection.sadd("set", &strings(["a", "b"]))?,
        connection.srem("set", &strings(["a"]))?,
        connection.smembers("set")?,
        connection.publish("channel", b"hello")?,
        connection.execute("ECHO", &[v2::RedisParameter::Int64(7)])?,
        connection.del(&strings(["n", "set"]))?,
        v2::Connection::open("no URL").err(),
    );
    Ok(out)
}

pub async fn v3(address: &str) -> Lines {
    let mut out = Vec::new();
    let connection = Connection::open(address).await?;
    record!(out:
        connection.set("n", b"1").await?,
        connection.incr("n").await?,
        connection.get("n").await?,
        connection.get("none").await?,
        connection.sadd("set", ["a", "b"]).await?,
        connection.srem("set", ["a"]).await?,
        connection.smembers("set").await?,
        connection.publish("channel", b"hello").await?,
        connection.execute("ECHO", [RedisParameter::Int64(7)]).await?,
        connection.del(["n", "set"]).await?,
        Connection::open("no URL").await.err(),
    );
    Ok(out)
}
