export default [{ index: true, file: "page.jsx" }];
