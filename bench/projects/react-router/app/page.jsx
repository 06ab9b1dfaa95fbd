// The page of `bench languages`: a list of 20 links, rendered on the server from a loader's data.

import { Link } from "react-router";

export const loader = () => Array.from({ length: 20 }, (_, id) => ({ id, title: `Note ${id}` }));

export default function Page({ loaderData }) {
  return (
    <main>
      <h1>Hello from React Router</h1>
      <ul>
        {loaderData.map(({ id, title }) => (
          <li key={id}>
            <Link to={`/notes/${id}`}>{title}</Link>
          </li>
        ))}
      </ul>
    </main>
  );
}
