// Coracle replaces these packages, so the project does not install them. On workerd, both are the real bcryptjs.

declare module "bcryptjs" {
  export * from "coracle:bcrypt";
  export { default } from "coracle:bcrypt";
}

declare module "bcrypt" {
  export { default } from "coracle:bcrypt";
}
