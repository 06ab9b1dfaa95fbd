CREATE TABLE users (
    id INTEGER NOT NULL, 
    name TEXT, 
    PRIMARY KEY (id)
);

CREATE TABLE orders (
    id INTEGER NOT NULL, 
    user_id INTEGER, 
    PRIMARY KEY (id), 
    FOREIGN KEY(user_id) REFERENCES users (id) ON DELETE CASCADE
);

