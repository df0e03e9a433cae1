//! Parses expressions into untyped trees, and binds their parameters.

use super::lexer::{Token, TokenKind, Tokens, malformed};
use crate::base::error::{Error, Result};
use crate::expression::{Comparator, Path, Step, path_required};
use crate::value::{DEPTH_MAX, Value};

/// Bounds the recursion of the parser, and of everything that walks its trees.
const NESTING_MAX: usize = 100;

pub(super) struct Node<'a> {
    /// The operator, or else the first token.
    pub(super) token: Token<'a>,
    pub(super) kind: NodeKind<'a>,
}

pub(super) enum NodeKind<'a> {
    /// A parameter, a string, a boolean or NULL.
    Value(Value),
    Number(String),
    Missing,
    List(Vec<Node<'a>>),
    Bag(Vec<Node<'a>>),
    Tuple(Vec<[Node<'a>; 2]>),
    Path(Path),
    Call(Vec<Node<'a>>),
    /// Also the operators that DynamoDB parses but does not support, such as `*`.
    Arithmetic(Box<[Node<'a>; 2]>),
    Compare(Comparator, Box<[Node<'a>; 2]>),
    Between(Box<[Node<'a>; 3]>),
    In(Box<[Node<'a>; 2]>),
    /// The node's token is the name of the type.
    Is(Box<Node<'a>>),
    Not(Box<Node<'a>>),
    And(Vec<Node<'a>>),
    Or(Vec<Node<'a>>),
}

pub(super) struct Parser<'a> {
    pub(super) tokens: Tokens<'a>,
    parameters: std::vec::IntoIter<Value>,
    depth: usize,
}

type Rule<'a> = fn(&mut Parser<'a>) -> Result<Node<'a>>;

impl<'a> Parser<'a> {
    pub(super) fn new(statement: &'a str, parameters: Vec<Value>) -> Result<Parser<'a>> {
        Ok(Parser { tokens: Tokens::new(statement)?, parameters: parameters.into_iter(), depth: 0 })
    }

    pub(super) fn expression(&mut self) -> Result<Node<'a>> {
        self.nested(|it| it.chain("OR", NodeKind::Or, Self::conjunction))
    }

    /// Parses one or more expressions that commas separate.
    fn expressions(&mut self) -> Result<Vec<Node<'a>>> {
        let mut nodes = vec![self.expression()?];
        while self.tokens.accept(",") {
            nodes.push(self.expression()?);
        }
        Ok(nodes)
    }

    pub(super) fn path(&mut self) -> Result<Path> {
        match self.tokens.take() {
            first if first.is_name() => self.path_from(first),
            _ => Err(malformed("Expected identifier for simple path")),
        }
    }

    fn descend(&mut self) -> Result<()> {
        self.depth += 1;
        if self.depth > NESTING_MAX {
            return Err(malformed(format!("It is nested more than {NESTING_MAX} levels deep")));
        }
        Ok(())
    }

    fn nested(&mut self, rule: Rule<'a>) -> Result<Node<'a>> {
        let is_outermost = self.depth == 0;
        self.descend()?;
        let node = rule(self);
        self.depth = if is_outermost { 0 } else { self.depth - 1 };
        node
    }

    fn right_side(&mut self, rule: Rule<'a>) -> Result<Node<'a>> {
        if self.tokens.peek().kind == TokenKind::End {
            return Err(malformed("Missing right-hand side expression of infix operator"));
        }
        rule(self)
    }

    fn chain(
        &mut self,
        operator: &str,
        join: fn(Vec<Node<'a>>) -> NodeKind<'a>,
        rule: Rule<'a>,
    ) -> Result<Node<'a>> {
        let first = rule(self)?;
        let token = self.tokens.peek();
        if !token.is(operator) {
            return Ok(first);
        }
        let mut parts = vec![first];
        while self.tokens.accept(operator) {
            parts.push(self.right_side(rule)?);
        }
        Ok(Node { token, kind: join(parts) })
    }

    fn conjunction(&mut self) -> Result<Node<'a>> {
        self.chain("AND", NodeKind::And, Self::negation)
    }

    fn negation(&mut self) -> Result<Node<'a>> {
        match self.tokens.accept("NOT") {
            true => self.nested(Self::negation).map(negated),
            false => self.arithmetic().and_then(|left| self.comparison(left)),
        }
    }

    fn comparison(&mut self, left: Node<'a>) -> Result<Node<'a>> {
        let mut is_negated = self.tokens.accept("NOT");
        let mut token = self.tokens.peek();
        let kind = if self.tokens.accept("BETWEEN") {
            let low = self.right_side(Self::arithmetic)?;
            self.tokens.require("AND")?;
            NodeKind::Between(Box::new([left, low, self.right_side(Self::arithmetic)?]))
        } else if self.tokens.accept("IN") {
            let members = match self.tokens.accept("(") {
                true => Node { token, kind: NodeKind::List(self.elements(")")?) },
                false => self.right_side(Self::term)?,
            };
            NodeKind::In(Box::new([left, members]))
        } else if token.is("LIKE") {
            return Err(unsupported_operator("Condition", token));
        } else if is_negated {
            return Err(unexpected_token());
        } else if self.tokens.accept("IS") {
            is_negated = self.tokens.accept("NOT");
            token = self.tokens.take();
            if !matches!(token.kind, TokenKind::Name | TokenKind::Keyword) {
                return Err(malformed("Expected type name"));
            }
            NodeKind::Is(Box::new(left))
        } else if let Some(comparator) = comparator(token.text) {
            self.tokens.take();
            NodeKind::Compare(comparator, Box::new([left, self.right_side(Self::arithmetic)?]))
        } else {
            return Ok(left);
        };
        let node = Node { token, kind };
        Ok(if is_negated { negated(node) } else { node })
    }

    fn arithmetic(&mut self) -> Result<Node<'a>> {
        let mut left = self.term()?;
        while matches!(self.tokens.peek().text, "+" | "-" | "*" | "/" | "%" | "||") {
            let token = self.tokens.take();
            let right = self.right_side(Self::term)?;
            left = Node { token, kind: NodeKind::Arithmetic(Box::new([left, right])) };
            // The tree grows without recursion, so this level counts until the outermost
            // expression ends.
            self.descend()?;
        }
        Ok(left)
    }

    fn term(&mut self) -> Result<Node<'a>> {
        let token = self.tokens.take();
        let kind = match (token.kind, token.text) {
            (_, "(") => {
                let inner = self.expression()?;
                return self.tokens.require(")").map(|()| inner);
            }
            (_, "[") => NodeKind::List(self.elements("]")?),
            (_, "<<") => NodeKind::Bag(self.elements(">>")?),
            (_, "{") => NodeKind::Tuple(self.members()?),
            (TokenKind::Name, _) if self.tokens.accept("(") => NodeKind::Call(self.elements(")")?),
            _ if token.is_name() => NodeKind::Path(self.path_from(token)?),
            _ => self.scalar(token)?,
        };
        Ok(Node { token, kind })
    }

    fn scalar(&mut self, token: Token<'a>) -> Result<NodeKind<'a>> {
        Ok(match (token.kind, token.text) {
            (TokenKind::String, _) => NodeKind::Value(Value::S(token.unquoted())),
            (TokenKind::Number, digits) => NodeKind::Number(digits.to_owned()),
            (_, sign @ ("+" | "-")) if self.tokens.peek().kind == TokenKind::Number => {
                NodeKind::Number([sign, self.tokens.take().text].concat())
            }
            (_, "?") => NodeKind::Value(self.parameters.next().ok_or_else(|| {
                Error::validation("Number of parameters in request and statement don't match.")
            })?),
            _ if token.is("TRUE") => NodeKind::Value(Value::Bool(true)),
            _ if token.is("FALSE") => NodeKind::Value(Value::Bool(false)),
            _ if token.is("NULL") => NodeKind::Value(Value::Null),
            _ if token.is("MISSING") => NodeKind::Missing,
            _ if token.is("SELECT") => {
                return Err(token.error("Unsupported token in expression: SELECT"));
            }
            _ if is_operator(token) => return Err(malformed("Unexpected operator")),
            (TokenKind::Keyword, _) => return Err(malformed("Unexpected keyword")),
            _ => return Err(malformed("Unexpected term")),
        })
    }

    fn elements(&mut self, end: &str) -> Result<Vec<Node<'a>>> {
        let nodes = if self.tokens.peek().is(end) { Vec::new() } else { self.expressions()? };
        self.tokens.require(end).map(|()| nodes)
    }

    fn members(&mut self) -> Result<Vec<[Node<'a>; 2]>> {
        let mut members = Vec::new();
        let mut has_more = !self.tokens.peek().is("}");
        while has_more {
            let name = self.expression()?;
            self.tokens.require(":")?;
            members.push([name, self.expression()?]);
            has_more = self.tokens.accept(",");
        }
        self.tokens.require("}").map(|()| members)
    }

    fn path_from(&mut self, first: Token<'a>) -> Result<Path> {
        let mut path = Path { name: component(first.unquoted())?, steps: Vec::new() };
        while path.steps.len() < DEPTH_MAX {
            if self.tokens.accept(".") {
                let name = self.tokens.take();
                if !name.is_name() {
                    return Err(malformed("Invalid path dot component"));
                }
                path.steps.push(Step::Key(component(name.unquoted())?));
            } else if self.tokens.accept("[") {
                path.steps.push(subscript(self.tokens.take())?);
                self.tokens.require("]")?;
            } else {
                return Ok(path);
            }
        }
        Err(first.error("The document path has too many nesting levels"))
    }
}

fn subscript(token: Token<'_>) -> Result<Step> {
    match (token.kind, token.text.parse::<i32>()) {
        (TokenKind::String, _) => component(token.unquoted()).map(Step::Key),
        (TokenKind::Number, Ok(index)) => Ok(Step::Index(index.unsigned_abs())),
        (TokenKind::Number, _) => Err(token.error("List index is not within the allowable range")),
        _ => Err(token.error("Unexpected path component")),
    }
}

fn negated(node: Node<'_>) -> Node<'_> {
    Node { token: node.token, kind: NodeKind::Not(Box::new(node)) }
}

fn comparator(symbol: &str) -> Option<Comparator> {
    Some(match symbol {
        "=" => Comparator::Eq,
        "<>" | "!=" => Comparator::Ne,
        "<" => Comparator::Lt,
        "<=" => Comparator::Le,
        ">" => Comparator::Gt,
        ">=" => Comparator::Ge,
        _ => return None,
    })
}

fn is_operator(token: Token<'_>) -> bool {
    let operators = ["AND", "BETWEEN", "IN", "IS", "LIKE", "NOT", "OR", "+", "-"];
    comparator(token.text).is_some() || operators.iter().any(|it| token.is(it))
}

/// Checks the name of a table, an index, an attribute or a map's entry.
pub(super) fn component(name: String) -> Result<String> {
    match name.is_empty() {
        true => Err(Error::validation("Path component cannot be an empty string")),
        false => Ok(name),
    }
}

pub(super) fn path_argument(function: &str, node: Node<'_>) -> Result<Path> {
    match node.kind {
        NodeKind::Path(path) => Ok(path),
        _ => Err(path_required(function)),
    }
}

pub(super) fn unknown_function(name: Token<'_>) -> Error {
    name.error(format!("Unrecognized function: {}", name.text.to_ascii_lowercase()))
}

pub(super) fn unsupported_operator(context: &str, operator: Token<'_>) -> Error {
    let operator = operator.text.to_ascii_lowercase();
    Error::validation(format!("Unsupported operator in {context} Expression. Operator: {operator}"))
}

pub(super) fn unexpected_token() -> Error {
    malformed("Unexpected token after expression")
}
