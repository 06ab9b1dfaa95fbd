// The generated bindings of the storage interfaces. A failed call throws an error with the WIT error as its `payload`.

declare module "fermyon:spin/sqlite@2.0.0" {
  export type Value =
    | { tag: "integer"; val: bigint }
    | { tag: "real"; val: number }
    | { tag: "text"; val: string }
    | { tag: "blob"; val: Uint8Array }
    | { tag: "null" };

  export class Connection {
    static open(database: string): Connection;
    execute(statement: string, parameters: Value[]): { columns: string[]; rows: { values: Value[] }[] };
  }
}

declare module "wasi:keyvalue/store@0.2.0-draft2" {
  export class Bucket {
    get(key: string): Uint8Array | undefined;
    set(key: string, value: Uint8Array): void;
    delete(key: string): void;
    listKeys(cursor: string | undefined): { keys: string[]; cursor?: string };
  }

  export function open(identifier: string): Bucket;
}
